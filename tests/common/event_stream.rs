//! Reads server-sent events as text.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::{Request, Response, StatusCode};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use tokio::time::timeout;

const LIMIT: Duration = Duration::from_secs(60);

pub struct EventStream {
    pub status: StatusCode,
    /// Everything that has been read.
    pub text: String,
    body: Incoming,
}

impl EventStream {
    pub fn new(response: Response<Incoming>) -> Self {
        Self { status: response.status(), text: String::new(), body: response.into_body() }
    }

    pub async fn open(url: &str, headers: &[(&str, &str)]) -> Self {
        let request = headers.iter().fold(Request::get(url), |request, (name, value)| request.header(*name, *value));
        let client = Client::builder(TokioExecutor::new()).build_http();
        let response = client.request(request.body(Full::<Bytes>::default()).unwrap());

        Self::new(timeout(LIMIT, response).await.unwrap().unwrap())
    }

    /// Reads until `text` has arrived. Returns false if the stream ends before.
    pub async fn receives(&mut self, text: &str) -> bool {
        let read = async {
            while !self.text.contains(text) {
                let Some(frame) = self.body.frame().await else { return false };
                self.text += &String::from_utf8_lossy(frame.unwrap().data_ref().unwrap());
            }

            true
        };

        timeout(LIMIT, read).await.unwrap_or_else(|_| panic!("the stream is open, but lacks {text:?}: {}", self.text))
    }

    pub async fn assert_receives(&mut self, text: &str) {
        assert!(self.receives(text).await, "the stream ended without {text:?}: {}", self.text);
    }
}
