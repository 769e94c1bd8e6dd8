//! Timeouts of requests to a bucket, which tell a slow link from a service that hangs.
//!
//! The library gives each whole request 30 s, whatever its size. Here a download may take as long
//! as bytes arrive. The progress of an upload cannot be seen, so its time follows from its size.

use std::{pin::Pin, time::Duration};

use object_store::{
    ClientOptions,
    client::{
        HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse,
        HttpService, ReqwestConnector,
    },
};

/// How long a service may send nothing although it has the whole request.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// Slowest upload of one file, in bytes per second. A broken connection ends earlier, by the
/// timeouts of TCP.
const UPLOAD_RATE_MIN: u64 = 4 << 10;

/// Creates the HTTP clients of the library.
#[derive(Debug)]
pub(crate) struct SlowLinkConnector;

impl HttpConnector for SlowLinkConnector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let unlimited = options.clone().with_timeout_disabled();
        let uploads = ReqwestConnector::default().connect(&unlimited)?;
        // This timeout would also run while the request is sent.
        let downloads =
            ReqwestConnector::default().connect(&unlimited.with_read_timeout(SILENCE_MAX))?;
        Ok(HttpClient::new(Clients { uploads, downloads }))
    }
}

#[derive(Debug)]
struct Clients {
    uploads: HttpClient,
    downloads: HttpClient,
}

impl Clients {
    async fn send(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let bytes = request.body().content_length() as u64;
        if bytes == 0 {
            return self.downloads.execute(request).await;
        }
        let time_max = SILENCE_MAX + Duration::from_secs(bytes / UPLOAD_RATE_MIN);
        let uploaded = tokio::time::timeout(time_max, self.upload(request)).await;
        uploaded.map_err(|elapsed| HttpError::new(HttpErrorKind::Timeout, elapsed))?
    }

    /// Includes the short body of the response, so that the timeout covers it.
    async fn upload(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (head, body) = self.uploads.execute(request).await?.into_parts();
        Ok(HttpResponse::from_parts(head, body.bytes().await?.into()))
    }
}

// The form that `async_trait` gives to an `async fn`.
impl HttpService for Clients {
    fn call<'this, 'future>(
        &'this self,
        request: HttpRequest,
    ) -> Pin<Box<dyn Future<Output = Result<HttpResponse, HttpError>> + Send + 'future>>
    where
        'this: 'future,
    {
        Box::pin(self.send(request))
    }
}
