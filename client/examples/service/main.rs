//! An example service that registers itself as `hello`.
//!
//! Start it with `cargo run -- http://127.0.0.1:7070`. The argument is the admin API of any node, or a
//! comma-separated list of several. Once the gateway document has the service `hello: {}` and a route to that
//! service, every node forwards requests here.

use std::error::Error;

use gogate_client::{
    Client, Instance,
    tokio::{
        self,
        io::{AsyncReadExt, AsyncWriteExt},
        net::{TcpListener, TcpStream},
        signal::unix::{SignalKind, signal},
    },
};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let nodes = std::env::args().nth(1).unwrap_or_else(|| "http://127.0.0.1:7070".to_owned());
    let mut terminate = signal(SignalKind::terminate())?;

    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let instance = Instance::new("hello", listener.local_addr()?.to_string());
    let registration = Client::new(nodes.split(','), None)?.register(instance).await?;
    println!("registered as {}", registration.instance().id);

    let mut server = tokio::spawn(serve(listener));
    tokio::select! {
        result = &mut server => result??,
        _ = terminate.recv() => {}
        result = tokio::signal::ctrl_c() => result?,
    }
    // Keep serving during deregistration, because gateways send requests until they have applied the change.
    registration.close().await?;
    Ok(())
}

/// Responds with "hello" on every connection. A real service would run its web framework here.
async fn serve(listener: TcpListener) -> Result<(), std::io::Error> {
    loop {
        let (stream, _) = listener.accept().await?;
        tokio::spawn(greet(stream));
    }
}

async fn greet(mut stream: TcpStream) -> Result<(), std::io::Error> {
    let _ = stream.read(&mut [0; 4096]).await?;
    stream.write_all(b"HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 6\r\n\r\nhello\n").await
}
