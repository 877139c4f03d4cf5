//! Serves the console's files, for every path that has no route.

use axum::response::{IntoResponse as _, Response};
use http::{HeaderMap, HeaderName, Method, StatusCode, Uri, header};

use crate::error::ApiError;

pub(crate) async fn serve(
    method: Method,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let path = uri.path();
    let is_read = matches!(method, Method::GET | Method::HEAD);
    let is_reserved = path.starts_with("/api/") || path.starts_with("/auth/");
    let file = if is_read && !is_reserved { towline_console::file(path) } else { None };
    let file = file.ok_or_else(|| ApiError::missing("route", &format!("{method} {path}")))?;

    let etag = file.etag();
    let common = [
        (header::CONTENT_TYPE, file.content_type),
        (header::CACHE_CONTROL, "no-cache"),
        (header::VARY, "Accept-Encoding"),
        (header::ETAG, etag.as_str()),
    ];
    Ok(if header_contains(&headers, header::IF_NONE_MATCH, &etag) {
        (StatusCode::NOT_MODIFIED, common).into_response()
    } else if header_contains(&headers, header::ACCEPT_ENCODING, "gzip") {
        (common, [(header::CONTENT_ENCODING, "gzip")], file.gzip).into_response()
    } else {
        (common, file.decompress().map_err(ApiError::internal)?).into_response()
    })
}

fn header_contains(headers: &HeaderMap, name: HeaderName, part: &str) -> bool {
    headers.get(name).and_then(|it| it.to_str().ok()).is_some_and(|it| it.contains(part))
}
