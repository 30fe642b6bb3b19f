//! A local web server for the examples that send HTTP requests.

use std::error::Error;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::thread;

use tiny_http::Response;

/// A server that runs for as long as the program does.
#[derive(Debug, Clone)]
pub struct Server {
    pub address: SocketAddr,
    requests: Arc<AtomicUsize>,
}

impl Server {
    /// Requests so far.
    pub fn requests(&self) -> usize {
        self.requests.load(Relaxed)
    }
}

/// Serves on a port of `own`, with a thread for each request. `respond` gets the request's path and
/// its number, from 0.
///
/// # Errors
/// The address is not this machine's.
pub fn serve(
    own: IpAddr,
    respond: fn(&str, usize) -> String,
) -> Result<Server, Box<dyn Error + Send + Sync>> {
    let http = tiny_http::Server::http((own, 0))?;
    let address = http.server_addr().to_ip().ok_or("it has no IP address")?;
    let server = Server { address, requests: Arc::default() };
    let requests = Arc::clone(&server.requests);
    thread::spawn(move || {
        for request in http.incoming_requests() {
            let number = requests.fetch_add(1, Relaxed);
            thread::spawn(move || {
                let text = respond(request.url(), number);
                // Whoever has asked may be gone.
                _ = request.respond(Response::from_string(text));
            });
        }
    });
    Ok(server)
}
