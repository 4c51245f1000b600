//! Reaches the API through a gateway on the network.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use client::gateway::GatewayUrl;
use futures::{StreamExt as _, TryFutureExt as _, stream};
use reqwest::Response;
use rustls::ClientConfig;

use crate::api::{Answers, Error, Transport, refusal};

/// Time limit for connecting to the gateway.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// A gateway, and a key for it.
pub struct Http {
    client: reqwest::Client,
    url: GatewayUrl,
    key: String,
}

impl Http {
    pub fn new(url: GatewayUrl, key: &str, tls: ClientConfig) -> Result<Self, Error> {
        let mut client = reqwest::Client::builder()
            .tls_backend_preconfigured(tls)
            .connect_timeout(CONNECT_TIMEOUT)
            .no_proxy();
        if let Some(proxy) = url.proxy() {
            client = client.proxy(reqwest::Proxy::all(proxy)?);
        }
        Ok(Self {
            client: client.build()?,
            url,
            key: key.trim().to_owned(),
        })
    }
}

impl Transport for Http {
    fn call(&self, path: String, requests: Vec<String>, timeout_ms: Option<u64>) -> Answers {
        let mut request = self
            .client
            .post(format!("{}{path}", self.url))
            .bearer_auth(&self.key)
            .header("content-type", "application/json")
            .body(requests.join("\n"));
        if let Some(timeout) = timeout_ms {
            request = request.header("connect-timeout-ms", timeout);
        }

        let answers = async {
            let response = request.send().await?;
            if !response.status().is_success() {
                return Err(failure(response).await);
            }
            Ok(stream::try_unfold(
                (response, BytesMut::new()),
                async |(mut response, mut buffer)| {
                    let line = next_line(&mut response, &mut buffer).await?;
                    Ok(line.map(|line| (line, (response, buffer))))
                },
            ))
        };
        answers.try_flatten_stream().boxed()
    }
}

async fn failure(response: Response) -> Error {
    let status = response.status();
    match response
        .bytes()
        .await
        .map(|body| serde_json::from_slice(&body))
    {
        Ok(Ok(error)) => refusal(&error),
        Ok(Err(_)) if status.is_server_error() => {
            Error::Unavailable(format!("a proxy before the gateway answered {status}"))
        }
        Ok(Err(_)) => Error::Refused(format!(
            "the answer {status} is not from a gateway of Forky Pig"
        )),
        Err(error) => error.into(),
    }
}

/// `buffer` keeps what has arrived beyond the line.
async fn next_line(response: &mut Response, buffer: &mut BytesMut) -> Result<Option<Bytes>, Error> {
    let mut searched = 0;
    loop {
        if let Some(end) = memchr::memchr(b'\n', &buffer[searched..]) {
            return Ok(Some(buffer.split_to(searched + end + 1).freeze()));
        }
        searched = buffer.len();
        match response.chunk().await? {
            Some(chunk) => buffer.extend_from_slice(&chunk),
            // A rest without its end is no valid JSON, and fails as such.
            None => return Ok(Some(buffer.split().freeze()).filter(|rest| !rest.is_empty())),
        }
    }
}
