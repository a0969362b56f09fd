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
        Self::try_open(url, headers).await.unwrap()
    }

    pub async fn try_open(url: &str, headers: &[(&str, &str)]) -> Result<Self, String> {
        let request = headers.iter().fold(Request::get(url), |request, (name, value)| request.header(*name, *value));
        let client = Client::builder(TokioExecutor::new()).build_http();
        let response = client.request(request.body(Full::<Bytes>::default()).unwrap());

        let response = timeout(LIMIT, response).await.map_err(|_| format!("{url}: no response within {LIMIT:?}"))?;
        response.map(Self::new).map_err(|error| format!("{url}: {error:?}"))
    }

    /// Removes the next event or comment from `text`. Returns `None` if the stream ends, breaks or falls silent.
    pub async fn take_event(&mut self) -> Option<String> {
        loop {
            if let Some(end) = self.text.find("\n\n") {
                return Some(self.text.drain(..end + 2).collect());
            }

            let frame = timeout(LIMIT, self.body.frame()).await.ok()??.ok()?;
            self.text += &String::from_utf8_lossy(frame.data_ref()?);
        }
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
