//! The HTTP handler of the web UI. It serves the static files and the read-only JSON endpoints
//! `overview`, `inventory`, `flows` and `history`, all under a secret path prefix.
//!
//! The web UI consists of plain JavaScript modules, with no library and no build step, because the
//! binary alone must be able to serve it.

use std::{sync::Arc, time::Duration};

use hyper::{Method, Request, StatusCode, header};
use overlay_api::{
    client::{ApiClient, ClientError},
    endpoint::EndpointQuery,
    history::HistoryQuery,
    overview::{Overview, OverviewQuery},
};
use overlay_server_sockets::http_server::{
    HttpResponse, error_response, method_not_allowed, response,
};
use serde::Serialize;
use subtle::ConstantTimeEq as _;
use zeroize::Zeroizing;

use super::flows;
use crate::causes::{Cause, find_causes};

const JAVASCRIPT_MEDIA_TYPE: &str = "text/javascript; charset=utf-8";

macro_rules! files {
    ($($name:literal: $media_type:expr,)*) => {
        &[$(($name, $media_type, include_str!(concat!("page/", $name)))),*]
    };
}

/// The embedded static files, as (name, media type, content).
const FILES: &[(&str, &str, &str)] = files! {
    "index.html": "text/html; charset=utf-8",
    "style.css": "text/css; charset=utf-8",
    "icon.svg": "image/svg+xml",
    "chart.js": JAVASCRIPT_MEDIA_TYPE,
    "cluster.js": JAVASCRIPT_MEDIA_TYPE,
    "dependencies.js": JAVASCRIPT_MEDIA_TYPE,
    "details.js": JAVASCRIPT_MEDIA_TYPE,
    "dom.js": JAVASCRIPT_MEDIA_TYPE,
    "feed.js": JAVASCRIPT_MEDIA_TYPE,
    "flow_details.js": JAVASCRIPT_MEDIA_TYPE,
    "flows.js": JAVASCRIPT_MEDIA_TYPE,
    "format.js": JAVASCRIPT_MEDIA_TYPE,
    "graph.js": JAVASCRIPT_MEDIA_TYPE,
    "graph_layout.js": JAVASCRIPT_MEDIA_TYPE,
    "history.js": JAVASCRIPT_MEDIA_TYPE,
    "layout.js": JAVASCRIPT_MEDIA_TYPE,
    "lists.js": JAVASCRIPT_MEDIA_TYPE,
    "main.js": JAVASCRIPT_MEDIA_TYPE,
    "map.js": JAVASCRIPT_MEDIA_TYPE,
    "panel.js": JAVASCRIPT_MEDIA_TYPE,
    "poller.js": JAVASCRIPT_MEDIA_TYPE,
    "search.js": JAVASCRIPT_MEDIA_TYPE,
    "service_details.js": JAVASCRIPT_MEDIA_TYPE,
    "summary.js": JAVASCRIPT_MEDIA_TYPE,
    "svg.js": JAVASCRIPT_MEDIA_TYPE,
    "view_state.js": JAVASCRIPT_MEDIA_TYPE,
};

/// Response headers that prevent the web UI from loading third-party resources, evaluating strings
/// as code, being framed, or leaking its secret URL as a referrer.
const SECURITY_HEADERS: [(header::HeaderName, &str); 4] = [
    (
        header::CONTENT_SECURITY_POLICY,
        "default-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
         require-trusted-types-for 'script'",
    ),
    (header::REFERRER_POLICY, "no-referrer"),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (header::CACHE_CONTROL, "no-store"),
];

/// How long a request from the web UI waits for the agent's response.
const AGENT_TIMEOUT: Duration = Duration::from_secs(10);

pub struct WebUi {
    secret: Zeroizing<String>,
    client: ApiClient,
}

impl WebUi {
    pub fn new(client: ApiClient) -> Result<Self, getrandom::Error> {
        let mut random = Zeroizing::new([0; 16]);
        getrandom::fill(&mut *random)?;
        Ok(Self {
            secret: Zeroizing::new(format!("{:032x}", u128::from_ne_bytes(*random))),
            client: client.within(AGENT_TIMEOUT),
        })
    }

    pub fn secret(&self) -> &str {
        &self.secret
    }

    pub async fn handle<B>(self: Arc<Self>, request: Request<B>) -> HttpResponse {
        let (request, _) = request.into_parts();
        let mut response = self.route(&request.method, &request.uri).await;
        for (name, value) in SECURITY_HEADERS {
            response
                .headers_mut()
                .insert(name, header::HeaderValue::from_static(value));
        }
        response
    }

    async fn route(&self, method: &Method, uri: &hyper::Uri) -> HttpResponse {
        let path = uri
            .path()
            .strip_prefix('/')
            .and_then(|path| path.split_once('/'));
        let is_secret =
            |(first, _): &(&str, &str)| first.as_bytes().ct_eq(self.secret.as_bytes()).into();
        let Some((_, name)) = path.filter(is_secret) else {
            let message =
                "open the complete URL that `overlay web` printed, including the trailing slash\n";
            return error_response(StatusCode::FORBIDDEN, message);
        };
        if method != Method::GET {
            return method_not_allowed();
        }
        let name = match name {
            "overview" => {
                return match serde_urlencoded::from_str(uri.query().unwrap_or_default()) {
                    Ok(query) => json_response(self.overview(&query).await),
                    Err(error) => error_response(StatusCode::BAD_REQUEST, error.to_string()),
                };
            }
            "history" => {
                return match serde_urlencoded::from_str::<HistoryQuery>(
                    uri.query().unwrap_or_default(),
                ) {
                    Ok(query) => json_response(self.client.history(&query).await),
                    Err(error) => error_response(StatusCode::BAD_REQUEST, error.to_string()),
                };
            }
            "flows" => return json_response(flows::fetch(&self.client).await),
            "inventory" => return json_response(self.inventory().await),
            "" => "index.html",
            name => name,
        };
        match FILES.iter().find(|(known, ..)| *known == name) {
            Some((_, media_type, content)) => response(StatusCode::OK, media_type, *content),
            None => error_response(StatusCode::NOT_FOUND, "the web UI has no such file\n"),
        }
    }

    /// Fetches the overview, and adds the field `causes`.
    async fn overview(&self, query: &OverviewQuery) -> Result<impl Serialize + use<>, ClientError> {
        #[derive(Serialize)]
        struct DiagnosedOverview {
            #[serde(flatten)]
            overview: Overview,
            causes: Vec<Cause>,
        }
        let overview = self.client.overview(query).await?;
        let causes = find_causes(&overview);
        Ok(DiagnosedOverview { overview, causes })
    }

    /// Fetches the networks, endpoints and services, which change much less often than the
    /// overview.
    async fn inventory(&self) -> Result<impl Serialize, ClientError> {
        #[derive(Serialize)]
        struct Inventory<N, E, S> {
            networks: N,
            endpoints: E,
            services: S,
        }
        let all = EndpointQuery {
            network: None,
            all: true,
        };
        Ok(Inventory {
            networks: self.client.networks().await?,
            endpoints: self.client.endpoints(&all).await?,
            services: self.client.services().await?,
        })
    }
}

fn json_response(result: Result<impl Serialize, ClientError>) -> HttpResponse {
    let result = result.map_err(|error| error.to_string());
    match result.and_then(|it| serde_json::to_vec(&it).map_err(|error| error.to_string())) {
        Ok(json) => response(StatusCode::OK, "application/json", json),
        Err(error) => error_response(StatusCode::BAD_GATEWAY, error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn web_ui_requires_the_secret_and_is_read_only() {
        let site = || Arc::new(WebUi::new(ApiClient::new("/nonexistent/agent.sock")).unwrap());
        let (site, other) = (site(), site());
        let status = async |method: Method, path: String| {
            let request = Request::builder()
                .method(method)
                .uri(path)
                .body(())
                .unwrap();
            let response = site.clone().handle(request).await;
            assert!(
                response
                    .headers()
                    .contains_key(header::CONTENT_SECURITY_POLICY)
            );
            response.status().as_u16()
        };
        let secret = site.secret();
        for name in ["", "main.js", "overview", "inventory", "flows", "history"] {
            for wrong in [
                "",
                "/",
                &format!("/{}", other.secret()),
                &format!("/{}", &secret[..31]),
            ] {
                assert_eq!(status(Method::GET, format!("{wrong}/{name}")).await, 403);
            }
            assert_eq!(status(Method::POST, format!("/{secret}/{name}")).await, 405);
        }
        for (name, expected) in [
            ("", 200),
            ("main.js", 200),
            ("overview?live=true", 502),
            ("overview?live=perhaps", 400),
            ("flows", 502),
            ("history?seconds=600&node=a", 502),
            ("history?seconds=soon", 400),
            ("v1/cluster/tokens/worker", 404),
        ] {
            assert_eq!(
                status(Method::GET, format!("/{secret}/{name}")).await,
                expected,
                "{name}"
            );
        }
    }
}
