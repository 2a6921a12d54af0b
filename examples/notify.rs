//! A backend that sends notifications to users.
//!
//! `POST /notify/USER` delivers its JSON body to all of the user's sessions, whichever nodes they
//! are connected to. If the user is offline, the message waits in their inbox.
//!
//! ```text
//! cargo run --example notify
//! websocat 'ws://127.0.0.1:7001/ws?user=bob'
//! curl -d '{"text":"your parcel is here"}' http://127.0.0.1:8080/notify/bob
//! ```

use std::convert::Infallible;
use std::fmt::Display;
use std::net::SocketAddr;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use percent_encoding::percent_decode_str;
use ringpost::handler::Receipt;
use ringpost::id::{NodeId, UserId};
use ringpost::{Body, Config, Handle, Node};
use tokio::net::TcpListener;

const BODY_BYTES_MAX: usize = 64 * 1024;

/// Serves the notification endpoint on `listener`.
///
/// # Errors
/// Returns an error if accepting a connection fails.
pub async fn serve(listener: TcpListener, from: UserId, handle: Handle) -> std::io::Result<()> {
    loop {
        let (stream, _) = listener.accept().await?;
        let from = from.clone();
        let handle = handle.clone();
        tokio::spawn(async move {
            let service = service_fn(|request| respond(request, &from, &handle));
            let connection = http1::Builder::new().serve_connection(TokioIo::new(stream), service);
            if let Err(error) = connection.await {
                eprintln!("connection failed: {error}");
            }
        });
    }
}

async fn respond(
    request: Request<Incoming>,
    from: &UserId,
    handle: &Handle,
) -> Result<Response<Full<Bytes>>, Infallible> {
    let (status, text) = match notify(request, from, handle).await {
        Ok(Receipt::Accepted { replicas, .. }) => {
            (StatusCode::ACCEPTED, format!("stored on {replicas} nodes"))
        }
        Ok(Receipt::Sent) => (StatusCode::ACCEPTED, "sent".to_owned()),
        Ok(Receipt::Failed { code, message, .. }) => (
            StatusCode::SERVICE_UNAVAILABLE,
            format!("{code}: {message}"),
        ),
        Err(error) => error,
    };
    let mut response = Response::new(Full::from(text + "\n"));
    *response.status_mut() = status;
    Ok(response)
}

async fn notify(
    request: Request<Incoming>,
    from: &UserId,
    handle: &Handle,
) -> Result<Receipt, (StatusCode, String)> {
    let user = match request.uri().path().strip_prefix("/notify/") {
        Some(user) if request.method() == Method::POST => user,
        _ => {
            return Err((StatusCode::NOT_FOUND, "use POST /notify/USER".to_owned()));
        }
    };
    let user = percent_decode_str(user)
        .decode_utf8()
        .map_err(bad_request)?;
    let user = UserId::new(&user).map_err(bad_request)?;
    let bytes = Limited::new(request.into_body(), BODY_BYTES_MAX)
        .collect()
        .await
        .map_err(bad_request)?
        .to_bytes();
    let json = std::str::from_utf8(&bytes).map_err(bad_request)?;
    let body = Body::from_json_text(json).map_err(bad_request)?;
    Ok(handle.send(from, &user, body).await)
}

fn bad_request(error: impl Display) -> (StatusCode, String) {
    (StatusCode::BAD_REQUEST, error.to_string())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut config = Config::new(NodeId::new("n1")?);
    config.insecure_users = true; // No authentication: a client can claim any name.
    let node = Node::start(config).await?;
    println!("{}/ws?user=your-name", node.ready().url);
    let listener = TcpListener::bind(SocketAddr::from(([127, 0, 0, 1], 8080))).await?;
    tokio::select! {
        result = serve(listener, UserId::new("shop")?, node.handle()) => result?,
        signal = tokio::signal::ctrl_c() => signal?,
    }
    node.drain().await;
    Ok(())
}
