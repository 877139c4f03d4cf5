//! Polls the cloud's metadata service, and drains the node when its spot machine is to be reclaimed.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper::client::conn::http1;
use hyper::{Method, Request, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;

use super::drain::DrainClient;
use crate::config::{Cloud, SpotNotice};

/// Interval between checks. Google gives only 30 seconds of notice.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for one check.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);
/// Size limit of a response.
const RESPONSE_BYTES_MAX: usize = 4 << 10;

/// Drains the node while there is a notice. If the notice is withdrawn, as it is when a hibernated
/// machine resumes, the drain ends.
pub(crate) async fn watch(source: Option<&SpotNotice>, mut client: DrainClient) -> ! {
    let Some(source) = source else { std::future::pending().await };
    let mut is_draining = false;
    let mut has_failed = false;
    loop {
        match follow(source, &mut client, is_draining).await {
            Ok(has_notice) => {
                is_draining = has_notice;
                has_failed = false;
            }

            // The check runs every second, so only the first of a series of failures is logged.
            Err(error) if !has_failed => {
                has_failed = true;
                tracing::warn!(reason = format!("{error:#}"), "cannot follow spot notices");
            }
            Err(_) => {}
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Checks once, and starts or ends the drain. Returns whether there is a notice.
async fn follow(source: &SpotNotice, client: &mut DrainClient, is_draining: bool) -> Result<bool> {
    let check = tokio::time::timeout(CHECK_TIMEOUT, has_notice(source)).await;
    let has_notice = check
        .unwrap_or_else(|elapsed| Err(elapsed.into()))
        .with_context(|| format!("asking the metadata service at {}", source.address))?;

    if has_notice && !is_draining {
        // Leave a quarter of a minute or more for sandboxes to stop.
        let stop_after = Duration::from_secs(match source.cloud {
            Cloud::Aws => 90,
            Cloud::Google => 10,
        });
        client.start(stop_after).await?;
        tracing::warn!(stop_after_s = stop_after.as_secs(), "spot notice: draining this node");
    } else if is_draining && !has_notice {
        client.cancel().await?;
        tracing::info!("the spot notice was withdrawn");
    }
    Ok(has_notice)
}

async fn has_notice(SpotNotice { cloud, address }: &SpotNotice) -> Result<bool> {
    let (status, body) = match cloud {
        Cloud::Aws => {
            let life = ("X-aws-ec2-metadata-token-ttl-seconds", "60");
            let (status, token) = send(address, Method::PUT, "/latest/api/token", life).await?;
            if status != StatusCode::OK {
                bail!("it refused a session token with {status}");
            }
            let token = ("X-aws-ec2-metadata-token", token.as_str());
            send(address, Method::GET, "/latest/meta-data/spot/instance-action", token).await?
        }
        Cloud::Google => {
            let path = "/computeMetadata/v1/instance/preempted";
            send(address, Method::GET, path, ("Metadata-Flavor", "Google")).await?
        }
    };
    is_notice(*cloud, status, &body).with_context(|| format!("unexpected response ({status})"))
}

/// Interprets a response. Returns `None` if it is not in the cloud's format.
fn is_notice(cloud: Cloud, status: StatusCode, body: &str) -> Option<bool> {
    match (cloud, status, body) {
        (Cloud::Aws, StatusCode::NOT_FOUND, _) | (Cloud::Google, StatusCode::OK, "FALSE") => {
            Some(false)
        }
        (Cloud::Google, StatusCode::OK, "TRUE") => Some(true),
        (Cloud::Aws, StatusCode::OK, _) => {
            let notice: serde_json::Value = serde_json::from_str(body).ok()?;
            notice.get("action").map(|_| true)
        }
        _ => None,
    }
}

/// Sends one request, without a proxy and without following redirects.
async fn send(
    address: &str,
    method: Method,
    path: &str,
    (name, value): (&str, &str),
) -> Result<(StatusCode, String)> {
    let stream = TokioIo::new(TcpStream::connect(address).await?);
    let (mut sender, connection) = http1::handshake(stream).await?;
    let request = Request::builder().method(method).uri(path).header("Host", address);
    let request = request.header("Content-Length", "0").header(name, value);
    let request = request.body(Empty::<Bytes>::new())?;

    let exchange = async move {
        let response = sender.send_request(request).await?;
        let status = response.status();
        let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await;
        let body = body.map_err(|error| anyhow::anyhow!(error))?.to_bytes();
        Ok((status, String::from_utf8_lossy(&body).trim().to_owned()))
    };
    // The connection ends when the exchange drops its sender.
    tokio::join!(exchange, connection).0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_response_in_the_clouds_format_counts() {
        let action = r#"{"action": "terminate", "time": "2030-01-01T08:22:00Z"}"#;
        for (cloud, status, body, expected) in [
            (Cloud::Aws, 200, action, Some(true)),
            (Cloud::Aws, 404, "", Some(false)),
            (Cloud::Aws, 401, "", None),
            (Cloud::Aws, 200, "<html>", None),
            (Cloud::Aws, 200, "{}", None),
            (Cloud::Google, 200, "TRUE", Some(true)),
            (Cloud::Google, 200, "FALSE", Some(false)),
            (Cloud::Google, 503, "TRUE", None),
            (Cloud::Google, 404, "", None),
        ] {
            let status = StatusCode::from_u16(status).unwrap();
            assert_eq!(is_notice(cloud, status, body), expected, "{cloud:?} {status} {body}");
        }
    }
}
