//! A FastCGI application, written from the specification and independently of the gateway's codec.

use std::{
    collections::BTreeMap,
    io::{self, Read, Write},
    net::{SocketAddr, TcpListener},
    sync::Arc,
};

pub const STDOUT: u8 = 6;
pub const STDERR: u8 = 7;

#[derive(Debug, Default)]
pub struct CgiRequest {
    pub variables: BTreeMap<String, String>,
    pub body: Vec<u8>,
}

/// Serves on a new port. `respond` returns the records of the response.
pub fn start(respond: impl Fn(CgiRequest) -> Vec<u8> + Send + Sync + 'static) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    serve(move || Ok(listener.accept()?.0), respond);
    address
}

pub fn serve<S: Read + Write + Send + 'static>(
    accept: impl Fn() -> io::Result<S> + Send + 'static,
    respond: impl Fn(CgiRequest) -> Vec<u8> + Send + Sync + 'static,
) {
    let respond = Arc::new(respond);
    std::thread::spawn(move || {
        while let Ok(mut stream) = accept() {
            let respond = Arc::clone(&respond);
            std::thread::spawn(move || {
                read_request(&mut stream).and_then(|request| stream.write_all(&respond(request)))
            });
        }
    });
}

pub fn records(kind: u8, content: &[u8]) -> Vec<u8> {
    let record = |part: &[u8]| {
        [&[1, kind, 0, 1][..], &(part.len() as u16).to_be_bytes(), &[2, 0], part, &[0, 0]].concat()
    };
    content.chunks(1000).flat_map(record).collect()
}

/// Returns the records of a complete response with this output.
pub fn output(content: impl AsRef<[u8]>) -> Vec<u8> {
    [records(STDOUT, content.as_ref()), records(3, &[0; 8])].concat()
}

fn read_request(stream: &mut impl Read) -> io::Result<CgiRequest> {
    let (mut params, mut request) = (Vec::new(), CgiRequest::default());
    loop {
        let mut header = [0; 8];
        stream.read_exact(&mut header)?;
        let mut content = vec![0; u16::from_be_bytes([header[4], header[5]]).into()];
        stream.read_exact(&mut content)?;
        stream.read_exact(&mut vec![0; header[6].into()])?;
        match header[1] {
            4 => params.append(&mut content),
            5 if content.is_empty() => break,
            5 => request.body.append(&mut content),
            _ => {}
        }
    }
    let mut rest = &params[..];
    while !rest.is_empty() {
        let lengths = [(); 2].map(|()| {
            let bytes = rest.split_off(..if rest[0] < 0x80 { 1 } else { 4 }).unwrap();
            bytes.iter().fold(0, |length, byte| length << 8 | usize::from(*byte)) & 0x7fff_ffff
        });
        let [name, value] =
            lengths.map(|length| String::from_utf8_lossy(rest.split_off(..length).unwrap()).into_owned());
        assert_eq!(request.variables.insert(name, value), None, "a variable is repeated");
    }
    Ok(request)
}
