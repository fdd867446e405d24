//! What stands below the secret path: the files of the page, and the two questions that it asks. Nothing can be changed.

use std::{sync::Arc, time::Duration};

use hyper::{Method, Request, StatusCode, header};
use serde::Serialize;
use subtle::ConstantTimeEq as _;
use zeroize::Zeroizing;

use crate::{
    api::{
        client::{ApiClient, ClientError},
        endpoint::EndpointQuery,
    },
    http_server::{HttpResponse, error_response, method_not_allowed, response},
};

const SCRIPT: &str = "text/javascript; charset=utf-8";

macro_rules! files {
    ($($name:literal: $media_type:expr,)*) => {
        &[$(($name, $media_type, include_str!(concat!("page/", $name)))),*]
    };
}

/// Name, media type, content.
const FILES: &[(&str, &str, &str)] = files! {
    "index.html": "text/html; charset=utf-8",
    "style.css": "text/css; charset=utf-8",
    "icon.svg": "image/svg+xml",
    "main.js": SCRIPT,
    "cluster.js": SCRIPT,
    "details.js": SCRIPT,
    "dom.js": SCRIPT,
    "layout.js": SCRIPT,
    "lists.js": SCRIPT,
    "map.js": SCRIPT,
    "news.js": SCRIPT,
    "words.js": SCRIPT,
};

/// The page loads nothing from elsewhere, runs no text as code, stands in no frame, and tells nobody its address.
const HEADERS: [(header::HeaderName, &str); 4] = [
    (
        header::CONTENT_SECURITY_POLICY,
        "default-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
         require-trusted-types-for 'script'",
    ),
    (header::REFERRER_POLICY, "no-referrer"),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (header::CACHE_CONTROL, "no-store"),
];

/// For the agent's answer.
const PATIENCE: Duration = Duration::from_secs(10);

pub struct Site {
    secret: Zeroizing<String>,
    client: ApiClient,
}

impl Site {
    pub fn new(client: ApiClient) -> Result<Self, getrandom::Error> {
        let mut random = Zeroizing::new([0; 16]);
        getrandom::fill(&mut *random)?;
        Ok(Self {
            secret: Zeroizing::new(format!("{:032x}", u128::from_ne_bytes(*random))),
            client: client.within(PATIENCE),
        })
    }

    pub fn secret(&self) -> &str {
        &self.secret
    }

    pub async fn answer<B>(self: Arc<Self>, request: Request<B>) -> HttpResponse {
        let (request, _) = request.into_parts();
        let mut answer = self.find(&request.method, &request.uri).await;
        for (name, value) in HEADERS {
            answer
                .headers_mut()
                .insert(name, header::HeaderValue::from_static(value));
        }
        answer
    }

    async fn find(&self, method: &Method, uri: &hyper::Uri) -> HttpResponse {
        let path = uri
            .path()
            .strip_prefix('/')
            .and_then(|path| path.split_once('/'));
        let is_secret =
            |(first, _): &(&str, &str)| first.as_bytes().ct_eq(self.secret.as_bytes()).into();
        let Some((_, name)) = path.filter(is_secret) else {
            let said =
                "open the complete URL that `overlay web` printed, including the trailing slash\n";
            return error_response(StatusCode::FORBIDDEN, said);
        };
        if method != Method::GET {
            return method_not_allowed();
        }
        let name = match name {
            "overview" => {
                return match serde_urlencoded::from_str(uri.query().unwrap_or_default()) {
                    Ok(query) => json(self.client.overview(&query).await),
                    Err(error) => error_response(StatusCode::BAD_REQUEST, error.to_string()),
                };
            }
            "inventory" => return json(self.inventory().await),
            "" => "index.html",
            name => name,
        };
        match FILES.iter().find(|(known, ..)| *known == name) {
            Some((_, media_type, content)) => response(StatusCode::OK, media_type, *content),
            None => error_response(StatusCode::NOT_FOUND, "the web UI has no such file\n"),
        }
    }

    /// What changes seldom.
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

fn json(answer: Result<impl Serialize, ClientError>) -> HttpResponse {
    let answer = answer.map_err(|error| error.to_string());
    match answer.and_then(|it| serde_json::to_vec(&it).map_err(|error| error.to_string())) {
        Ok(json) => response(StatusCode::OK, "application/json", json),
        Err(error) => error_response(StatusCode::BAD_GATEWAY, error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn nothing_is_served_without_the_secret_and_nothing_can_be_changed_with_it() {
        let site = || Arc::new(Site::new(ApiClient::new("/nonexistent/agent.sock")).unwrap());
        let (site, other) = (site(), site());
        let status = async |method: Method, path: String| {
            let request = Request::builder()
                .method(method)
                .uri(path)
                .body(())
                .unwrap();
            let answer = site.clone().answer(request).await;
            assert!(
                answer
                    .headers()
                    .contains_key(header::CONTENT_SECURITY_POLICY)
            );
            answer.status().as_u16()
        };
        let secret = site.secret();
        for name in ["", "main.js", "overview", "inventory"] {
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
