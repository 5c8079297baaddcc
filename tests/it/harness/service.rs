//! A service behind the gateway: responds to every request with its name.

use std::{
    io::{BufRead, BufReader, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

/// An HTTP server that accepts connections until it is dropped.
pub struct TestService {
    pub address: SocketAddr,
    stopped: Arc<AtomicBool>,
}

impl TestService {
    pub fn start(name: &'static str) -> Self {
        Self::start_at("127.0.0.1:0".parse().unwrap(), name)
    }

    pub fn start_at(address: SocketAddr, name: &'static str) -> Self {
        Self::spawn(address, move |stream| respond(stream, name))
    }

    /// Starts a service that sends `response` to the first request of each connection, and then closes it.
    pub fn with_raw_response(response: &'static str) -> Self {
        Self::spawn("127.0.0.1:0".parse().unwrap(), move |stream| {
            let mut reader = BufReader::new(stream);
            if read_head(&mut reader) {
                let _ = reader.get_mut().write_all(response.as_bytes());
            }
        })
    }

    fn spawn(address: SocketAddr, serve: impl Fn(TcpStream) + Copy + Send + 'static) -> Self {
        let listener = TcpListener::bind(address).unwrap();
        let address = listener.local_addr().unwrap();
        let stopped = Arc::new(AtomicBool::new(false));
        let stop = stopped.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                if stop.load(Ordering::SeqCst) {
                    return;
                }
                if let Ok(stream) = stream {
                    std::thread::spawn(move || serve(stream));
                }
            }
        });
        Self { address, stopped }
    }
}

impl Drop for TestService {
    fn drop(&mut self) {
        self.stopped.store(true, Ordering::SeqCst);
        // Wake the accept loop so that it exits.
        let _ = TcpStream::connect(self.address);
    }
}

/// Responds to requests without bodies until the connection ends.
fn respond(stream: TcpStream, name: &str) {
    let _ = stream.set_nodelay(true);
    let mut reader = BufReader::new(stream);
    while read_head(&mut reader) {
        let response = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{name}", name.len());
        if reader.get_mut().write_all(response.as_bytes()).is_err() {
            return;
        }
    }
}

/// Reads a request head. Returns `false` if the connection ends first.
fn read_head(reader: &mut BufReader<TcpStream>) -> bool {
    let mut line = String::new();
    while line != "\r\n" {
        line.clear();
        if !matches!(reader.read_line(&mut line), Ok(bytes) if bytes > 0) {
            return false;
        }
    }
    true
}
