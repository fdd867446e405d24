//! Axum extractors and response types that parse API requests and encode JSON responses.

use std::{any::TypeId, time::Duration};

use axum::{
    body::{Body, HttpBody as _},
    extract::{FromRequest, FromRequestParts, Path, Query, Request},
    http::{HeaderValue, Method, StatusCode, header, request::Parts},
    response::{IntoResponse, Response},
};
use http_body_util::BodyExt as _;
use overlay_api::{
    ApiError, Code, Empty, cluster::RestoreRequest, dry_run::DryRun, parse, policy::PolicyApply,
    types::PluginCall,
};
use overlay_manifests::MAX_FILE_BYTES;
use serde::{Serialize, de::DeserializeOwned};
use tokio::time::timeout;
use zeroize::Zeroizing;

use super::ApiLimits;

/// Maximum size of a plugin call, in bytes. A runtime sends about 100 bytes per published port, and
/// there are 65,535 ports for each of TCP and UDP.
const MAX_PLUGIN_CALL_BYTES: usize = 16 * 1024 * 1024;
/// Maximum size of a request with policy files, in bytes. JSON doubles each newline and quote, and
/// the names of the files need room too.
const MAX_POLICY_APPLY_BYTES: usize = 3 * MAX_FILE_BYTES;

/// Extracts a JSON request body of limited size. A [`RestoreRequest`] has a higher limit, because
/// it contains a backup. So does a [`PluginCall`], which can list every port, a
/// [`PolicyApply`] and a [`DryRun`].
pub struct Json<T>(pub T);

impl<S: Sync, T: DeserializeOwned + 'static> FromRequest<S> for Json<T> {
    type Rejection = ErrorResponse;

    async fn from_request(request: Request, _: &S) -> Result<Self, ErrorResponse> {
        let limits = limits(&request);
        let max_bytes = if TypeId::of::<T>() == TypeId::of::<RestoreRequest>() {
            limits.backup_bytes
        } else if TypeId::of::<T>() == TypeId::of::<PluginCall>() {
            MAX_PLUGIN_CALL_BYTES
        } else if [TypeId::of::<PolicyApply>(), TypeId::of::<DryRun>()].contains(&TypeId::of::<T>())
        {
            MAX_POLICY_APPLY_BYTES
        } else {
            limits.body_bytes
        };
        let bytes = read_body(request.into_body(), max_bytes, limits.body_timeout).await?;
        Ok(Self(parse(&bytes)?))
    }
}

/// Extractor for calls without a body. A `POST` request may carry only an empty body or `{}`. Other
/// content is rejected so that it is not silently ignored.
pub struct NoBody;

impl<S: Sync> FromRequest<S> for NoBody {
    type Rejection = ErrorResponse;

    async fn from_request(request: Request, state: &S) -> Result<Self, ErrorResponse> {
        if request.method() == Method::POST {
            let Json(Empty {}) = Json::from_request(request, state).await?;
        }
        Ok(Self)
    }
}

fn limits(request: &Request) -> ApiLimits {
    request.extensions().get().copied().unwrap_or_default()
}

/// Reads a body of at most `max_bytes` within `time`. The buffer is zeroized on drop, because a
/// body may contain tokens and keys.
async fn read_body(
    mut body: Body,
    max_bytes: usize,
    time: Duration,
) -> Result<Zeroizing<Vec<u8>>, ApiError> {
    let too_large = || {
        ApiError::new(
            Code::TooLarge,
            format!("the request body exceeds {max_bytes} bytes"),
            "",
        )
    };
    if body.size_hint().lower() > max_bytes as u64 {
        return Err(too_large());
    }
    let collecting = async {
        let mut bytes = Zeroizing::new(Vec::with_capacity(
            usize::try_from(body.size_hint().lower()).unwrap_or(0),
        ));
        while let Some(frame) = body.frame().await {
            let frame = frame.map_err(|error| {
                ApiError::new(
                    Code::BadRequest,
                    format!("failed to read the request body: {error}"),
                    "",
                )
            })?;
            if let Ok(data) = frame.into_data() {
                if bytes.len() + data.len() > max_bytes {
                    return Err(too_large());
                }
                bytes.extend_from_slice(&data);
            }
        }
        Ok(bytes)
    };
    timeout(time, collecting).await.unwrap_or_else(|_| {
        Err(ApiError::new(
            Code::RequestTimeout,
            format!("the request body was not received within {time:?}"),
            "",
        ))
    })
}

/// Extracts the parameters of a URL path, such as `{name}`. Failures become JSON API errors.
pub struct PathParams<T>(pub T);

impl<S: Send + Sync, T: DeserializeOwned + Send> FromRequestParts<S> for PathParams<T> {
    type Rejection = ErrorResponse;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ErrorResponse> {
        match Path::from_request_parts(parts, state).await {
            Ok(Path(names)) => Ok(Self(names)),
            Err(error) => Err(ApiError::new(Code::BadRequest, error.body_text(), "").into()),
        }
    }
}

/// Extracts the query string. Failures become JSON API errors.
pub struct QueryParams<T>(pub T);

impl<S: Send + Sync, T: DeserializeOwned> FromRequestParts<S> for QueryParams<T> {
    type Rejection = ErrorResponse;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ErrorResponse> {
        match Query::from_request_parts(parts, state).await {
            Ok(Query(parameters)) => Ok(Self(parameters)),
            Err(error) => Err(ApiError::new(Code::BadRequest, error.body_text(), "").into()),
        }
    }
}

const JSON: HeaderValue = HeaderValue::from_static("application/json");

/// Serializes `value` as a JSON response. A serialization failure becomes an internal error
/// response.
pub fn json_response<T: Serialize>(value: &T) -> Response {
    match serde_json::to_vec(value) {
        Ok(bytes) => ([(header::CONTENT_TYPE, JSON)], bytes).into_response(),
        Err(error) => ErrorResponse(ApiError::new(
            Code::Internal,
            format!("failed to serialize the response: {error}"),
            "",
        ))
        .into_response(),
    }
}

/// Converts an [`ApiError`] to a JSON response with the HTTP status for its error code.
pub struct ErrorResponse(pub ApiError);

impl From<ApiError> for ErrorResponse {
    fn from(error: ApiError) -> Self {
        Self(error)
    }
}

impl IntoResponse for ErrorResponse {
    fn into_response(self) -> Response {
        let Self(error) = self;
        let status =
            StatusCode::from_u16(error.code.status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let bytes = serde_json::to_vec(&error).unwrap_or_default();
        (status, [(header::CONTENT_TYPE, JSON)], bytes).into_response()
    }
}
