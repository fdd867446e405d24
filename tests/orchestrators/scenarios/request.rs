//! An HTTP request, in the form that the fake APIs handle.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use axum::{
    body::{Body, Bytes, HttpBody},
    extract::Query,
    http::{self, Response, Uri, header::CONTENT_TYPE},
};
use http_body_util::BodyExt as _;
use serde_json::Value;

#[derive(Debug)]
pub struct Request {
    pub method: String,
    pub path: String,
    query: BTreeMap<String, String>,
    pub content_type: String,
    pub body: Value,
}

impl Request {
    /// `line` has a method and a target, such as `GET /info`.
    pub fn new(line: &str, content_type: &str, body: Value) -> Result<Self> {
        let (method, target) = line.split_once(' ').context("no method")?;
        let target: Uri = target.parse()?;
        Ok(Self {
            method: method.to_owned(),
            path: target.path().to_owned(),
            query: Query::try_from_uri(&target)?.0,
            content_type: content_type.to_owned(),
            body,
        })
    }

    pub async fn read<B>(request: http::Request<B>) -> Result<Self>
    where
        B: HttpBody<Data = Bytes, Error: std::error::Error + Send + Sync + 'static>,
    {
        let (head, body) = request.into_parts();
        let body = serde_json::from_slice(&body.collect().await?.to_bytes());
        let content_type = head.headers.get(CONTENT_TYPE);
        let content_type = content_type.map_or(Ok(""), |it| it.to_str())?;
        let line = format!("{} {}", head.method, head.uri);
        Self::new(&line, content_type, body.unwrap_or_default())
    }

    /// Returns an empty string for a missing query parameter.
    pub fn parameter(&self, name: &str) -> &str {
        self.query.get(name).map_or("", String::as_str)
    }
}

pub fn json_response((status, body): (u16, Value)) -> Result<Response<Body>> {
    Ok(Response::builder()
        .status(status)
        .body(body.to_string().into())?)
}

/// Returns an empty string unless `value` is a string.
pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
