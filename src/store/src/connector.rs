//! The HTTP client for a bucket, which reports the progress of each request (TS-3).
//!
//! The client of `object_store` sends a body without saying how far it has got, so large bodies go through a second one.

use std::sync::Arc;
use std::time::Duration;

use futures::stream;
use http_body_util::BodyExt;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse,
    HttpResponseBody, HttpService, ReqwestConnector,
};
use object_store::{ClientConfigKey, ClientOptions};
use quorate_macros::boxed_methods;

use crate::lanes::Progress;

/// The size of the pieces in which a body is handed to the connection, in bytes.
const CHUNK_BYTES: usize = 64 << 10;
/// The same as that of `object_store`.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Creates clients that have no timeout for a whole request.
#[derive(Debug)]
pub(crate) struct ProgressConnector;

impl HttpConnector for ProgressConnector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let options = options.clone().with_timeout_disabled();
        let client = ReqwestConnector::default().connect(&options)?;
        let uploads = upload_client(&options).map_err(|error| object_store::Error::Generic {
            store: "S3",
            source: Box::new(error),
        })?;
        Ok(HttpClient::new(ProgressService { client, uploads }))
    }
}

/// Creates a client that reaches the server in the same way as that of `object_store`.
fn upload_client(options: &ClientOptions) -> reqwest::Result<reqwest::Client> {
    let option = |key| options.get_config_value(&key);
    // `object_store` has already refused any other spelling.
    let is_set = |key| {
        let value = option(key).unwrap_or_default().to_lowercase();
        ["1", "true", "on", "yes", "y"].contains(&value.as_str())
    };

    let mut builder = reqwest::Client::builder()
        .http1_only()
        .connect_timeout(CONNECT_TIMEOUT)
        .https_only(!is_set(ClientConfigKey::AllowHttp))
        .danger_accept_invalid_certs(is_set(ClientConfigKey::AllowInvalidCertificates));
    if let Some(url) = option(ClientConfigKey::ProxyUrl) {
        let excludes = option(ClientConfigKey::ProxyExcludes).unwrap_or_default();
        let proxy = reqwest::Proxy::all(url)?.no_proxy(reqwest::NoProxy::from_string(&excludes));
        builder = builder.proxy(proxy);
        if let Some(pem) = option(ClientConfigKey::ProxyCaCertificate) {
            builder = builder.tls_certs_merge([reqwest::Certificate::from_pem(pem.as_bytes())?]);
        }
    }
    builder.build()
}

fn to_http_error(error: reqwest::Error) -> HttpError {
    let kind = if error.is_timeout() {
        HttpErrorKind::Timeout
    } else if error.is_connect() {
        HttpErrorKind::Connect
    } else {
        HttpErrorKind::Interrupted
    };
    HttpError::new(kind, error.without_url())
}

#[derive(Debug)]
struct ProgressService {
    client: HttpClient,
    uploads: reqwest::Client,
}

impl ProgressService {
    /// Sends a request with a large body. The connection takes a chunk only when the socket has accepted the earlier ones.
    async fn upload(
        &self,
        request: HttpRequest,
        progress: Arc<Progress>,
    ) -> Result<HttpResponse, HttpError> {
        let (mut head, mut body) = request.into_parts();
        head.headers.insert(
            reqwest::header::CONTENT_LENGTH,
            body.content_length().into(),
        );

        let mut chunks = Vec::new();
        while let Some(frame) = body.frame().await {
            let mut part = frame?.into_data().unwrap_or_default();
            while !part.is_empty() {
                chunks.push(part.split_to(part.len().min(CHUNK_BYTES)));
            }
        }
        let chunks = chunks.into_iter().map(move |chunk| {
            progress.note_bytes(chunk.len());
            Ok::<_, HttpError>(chunk)
        });

        let request = self
            .uploads
            .request(head.method, head.uri.to_string())
            .headers(head.headers)
            .body(reqwest::Body::wrap_stream(stream::iter(chunks)));
        let response = request.send().await.map_err(to_http_error)?;
        let response = http::Response::<reqwest::Body>::from(response);
        Ok(response.map(|body| HttpResponseBody::new(body.map_err(to_http_error))))
    }
}

#[boxed_methods]
impl HttpService for ProgressService {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let Some(progress) = Progress::current() else {
            return self.client.execute(request).await;
        };

        let result = if request.body().content_length() > CHUNK_BYTES {
            self.upload(request, Arc::clone(&progress)).await
        } else {
            self.client.execute(request).await
        };
        let response = result.inspect_err(|error| {
            if error.kind() == HttpErrorKind::Timeout {
                progress.note_timeout();
            }
        })?;

        Progress::note_step();
        Ok(response.map(|body| {
            HttpResponseBody::new(body.map_frame(move |frame| {
                progress.note_bytes(frame.data_ref().map_or(0, |data| data.len()));
                frame
            }))
        }))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail where it stands")]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, copy, sink};
    use tokio::net::TcpListener;

    use super::*;
    use crate::lanes::{LaneKind, Lanes};

    /// More than the buffers of a connection hold, in bytes.
    const SIZE: usize = 64 << 20;

    #[tokio::test]
    async fn a_request_makes_progress_while_its_body_and_its_response_are_in_transit() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let request = http::Request::put(format!("http://{}", listener.local_addr().unwrap()));
        let request = request.body(vec![0; SIZE].into()).unwrap();
        let options = ClientOptions::new().with_allow_http(true);
        let client = ProgressConnector.connect(&options).unwrap();

        let exchange = async {
            let progress = Progress::current().unwrap();
            let server = async {
                let (mut socket, _) = listener.accept().await.unwrap();
                socket.read_u8().await.unwrap();
                let before = progress.at();
                let mut half = (&mut socket).take(SIZE as u64 / 2);
                copy(&mut half, &mut sink()).await.unwrap();
                assert!(progress.at() > before, "the upload has shown no progress");

                let mut rest = (&mut socket).take(SIZE as u64 / 2);
                copy(&mut rest, &mut sink()).await.unwrap();
                let head = format!("HTTP/1.1 200 OK\r\ncontent-length: {SIZE}\r\n\r\n");
                socket.write_all(head.as_bytes()).await.unwrap();
                socket
            };
            let (response, mut socket) = tokio::join!(client.execute(request), server);

            let before = progress.at();
            socket.write_all(&[0; 16 << 10]).await.unwrap();
            let mut body = response.unwrap().into_body();
            let mut received = 0;
            while received < 16 << 10 {
                received += body
                    .frame()
                    .await
                    .unwrap()
                    .unwrap()
                    .into_data()
                    .unwrap()
                    .len();
            }
            assert!(progress.at() > before, "the download has shown no progress");
            Ok(())
        };
        Lanes::new(1).run(LaneKind::Put, exchange).await.unwrap();
    }
}
