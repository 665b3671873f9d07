//! Puts and gets through the JSON gateway, each client on an HTTP/1 connection of its own.

use std::rc::Rc;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use http::header::{CONTENT_TYPE, HOST};
use http::{Request, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;

use super::Values;
use crate::client::{CallError, Channel, Endpoint};
use crate::load::driver::{Client, Done, Partition, Workload};
use crate::load::keys::{KeyPicker, KeySpace};

/// What each call does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum JsonOperation {
    Put,
    /// Needs keys that exist.
    Get,
}

#[derive(Debug)]
pub(crate) struct JsonWorkload {
    pub(crate) operation: JsonOperation,
    pub(crate) keys: KeySpace,
    pub(crate) values: Values,
}

#[derive(Debug)]
pub(crate) struct JsonClient {
    operation: JsonOperation,
    keys: KeySpace,
    values: Values,
    picker: KeyPicker,
    /// `None` before the first call, and after an error.
    connection: Option<SendRequest<Full<Bytes>>>,
    endpoint: Endpoint,
}

impl Workload for JsonWorkload {
    type State = Partition;
    type Client = JsonClient;
    type Output = ();

    fn state(&self, partition: Partition) -> Partition {
        partition
    }

    fn client(&self, partition: &Rc<Partition>, number: usize, channel: Rc<Channel>) -> JsonClient {
        JsonClient {
            operation: self.operation,
            keys: self.keys.clone(),
            values: self.values.clone(),
            picker: KeyPicker::new(self.keys.count(), **partition, number as u64),
            connection: None,
            endpoint: channel.pick().endpoint().clone(),
        }
    }
}

impl Client for JsonClient {
    async fn call(&mut self) -> Result<Done, CallError> {
        let index = self.picker.pick();
        let plain_key = self.keys.key(index);
        let key = BASE64_STANDARD.encode(&plain_key);
        let (path, body, expected) = match self.operation {
            JsonOperation::Put => {
                let value = self.values.next(index, &plain_key, &mut self.picker.random);
                let value = BASE64_STANDARD.encode(value);
                let body = format!(r#"{{"key":"{key}","value":"{value}"}}"#);
                ("/v3/kv/put", body, r#""revision":"#)
            }
            JsonOperation::Get => {
                ("/v3/kv/range", format!(r#"{{"key":"{key}"}}"#), r#""count":"1""#)
            }
        };
        let response = self.post(path, body).await?;
        let text = String::from_utf8_lossy(&response);
        if text.contains(expected) {
            Ok(Done::ONE)
        } else {
            Err(CallError::InvalidResponse(text.into_owned()))
        }
    }
}

impl JsonClient {
    async fn post(&mut self, path: &str, body: String) -> Result<Bytes, CallError> {
        let authority = self.endpoint.authority().to_string();
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => connect(&self.endpoint).await?,
        };
        let request = Request::post(path)
            .header(HOST, authority)
            .header(CONTENT_TYPE, "application/json")
            .body(Full::from(body))
            .map_err(failed)?;
        let response = connection.send_request(request).await.map_err(failed)?;
        let status = response.status();
        let body = response.into_body().collect().await.map_err(failed)?.to_bytes();
        self.connection = Some(connection);
        match status {
            StatusCode::OK => Ok(body),
            _ => Err(CallError::InvalidResponse(format!("{status}: {}", body.escape_ascii()))),
        }
    }
}

async fn connect(endpoint: &Endpoint) -> Result<SendRequest<Full<Bytes>>, CallError> {
    let socket = endpoint.socket("http/1.1").await?;
    let (sender, connection) = http1::handshake(TokioIo::new(socket)).await.map_err(failed)?;
    // The sender returns its errors.
    tokio::task::spawn_local(async move { connection.await.ok() });
    Ok(sender)
}

fn failed(error: impl std::fmt::Display) -> CallError {
    CallError::Connection(error.to_string())
}
