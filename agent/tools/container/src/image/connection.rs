//! Sends the requests of the OCI distribution protocol to one repository. Renews tokens, and waits for a busy registry.
//!
//! The libraries for this protocol hide the headers of refusals, and limit the time of a whole upload.

use std::{net::IpAddr, time::Duration};

use bytes::Bytes;
use docker_credential::DockerCredential;
use oci_spec::distribution::Reference;
use parking_lot::Mutex;
use reqwest::{
    Client, Method, RequestBuilder, Response, StatusCode, Url,
    header::{self, HeaderName},
};
use serde::Deserialize;

use super::{
    errors::{ImageError, Refusal},
    login::Login,
};
use crate::{digest, http};

pub const MANIFEST_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";
pub const INDEX_TYPE: &str = "application/vnd.oci.image.index.v1+json";
const DOCUMENT_TYPES: [&str; 4] = [
    INDEX_TYPE,
    MANIFEST_TYPE,
    "application/vnd.docker.distribution.manifest.list.v2+json",
    "application/vnd.docker.distribution.manifest.v2+json",
];
/// Limit for a manifest, a list of tags or a token, bytes.
const MAX_DOCUMENT: usize = 16 << 20;
/// How long one request waits in total for a registry that says when to come back.
const ANNOUNCED_WAIT: Duration = Duration::from_secs(15 * 60);
/// How long one request waits in total for a registry that limits requests and names no time.
const UNANNOUNCED_WAIT: Duration = Duration::from_secs(64);

/// Tells the user of a problem that a transfer gets around.
pub type Warn = fn(&str, &dyn std::error::Error);

/// What a token must permit.
#[derive(Debug, Clone, Copy)]
pub enum Access {
    Pull,
    Push,
}

/// A request, which can be sent several times.
pub(super) struct Request {
    pub method: Method,
    pub url: Url,
    pub header: Option<(HeaderName, String)>,
    pub body: Option<Bytes>,
}

/// How a registry wants its clients to identify themselves.
#[derive(Clone)]
enum Challenge {
    Basic,
    Bearer {
        realm: String,
        service: Option<String>,
        /// The name of the repository in tokens. Behind a gateway it can differ from the image's.
        repository: Option<String>,
    },
}

impl Challenge {
    fn of(answer: &Response) -> Option<Self> {
        let headers = answer.headers().get_all(header::WWW_AUTHENTICATE);
        let offered: Vec<_> = headers
            .iter()
            .flat_map(|value| value.to_str())
            .flat_map(http_auth::parse_challenges)
            .flatten()
            .collect();

        let Some(bearer) = offered
            .iter()
            .find(|challenge| challenge.scheme.eq_ignore_ascii_case("bearer"))
        else {
            return headers.iter().next().map(|_| Self::Basic);
        };
        // The challenge at the root of GitHub's registry names an example.
        let scope = if answer.url().path().ends_with("/v2/") {
            None
        } else {
            parameter(bearer, "scope")
        };
        let repository = scope.as_deref().and_then(|scope| {
            let first = scope.split(' ').next()?.strip_prefix("repository:")?;
            Some(first.rsplit_once(':')?.0.to_owned())
        });
        Some(Self::Bearer {
            realm: parameter(bearer, "realm")?,
            service: parameter(bearer, "service"),
            repository,
        })
    }
}

fn parameter(challenge: &http_auth::ChallengeRef<'_>, name: &str) -> Option<String> {
    let (_, value) = challenge
        .params
        .iter()
        .find(|(key, _)| key.eq_ignore_ascii_case(name))?;
    Some(value.to_unescaped())
}

#[derive(Clone)]
enum Credentials {
    Anonymous,
    Password(String, String),
    Token(String),
}

impl Credentials {
    /// An identity token is only good for [`Connection::token`].
    fn of_login(login: Option<&DockerCredential>) -> Self {
        match login {
            Some(DockerCredential::UsernamePassword(user, password)) => {
                Self::Password(user.clone(), password.clone())
            }
            Some(DockerCredential::IdentityToken(_)) | None => Self::Anonymous,
        }
    }

    fn add_to(&self, request: RequestBuilder) -> RequestBuilder {
        match self {
            Self::Anonymous => request,
            Self::Password(user, password) => request.basic_auth(user, Some(password)),
            Self::Token(token) => request.bearer_auth(token),
        }
    }
}

#[derive(Deserialize)]
struct TokenAnswer {
    token: Option<String>,
    access_token: Option<String>,
}

/// A registry that has or takes an image.
pub(super) struct Connection {
    pub image: Reference,
    client: Client,
    /// Ends with `/v2/`.
    root: Url,
    login: Login,
    access: Access,
    warn: Warn,
    /// The registry's last challenge.
    challenge: Mutex<Option<Challenge>>,
    credentials: Mutex<Credentials>,
    /// Where the root of the API is after redirects. A gateway that redirects all requests stands for that server.
    real_root: Url,
    /// The last other server that wanted credentials, by its address, and those for it.
    elsewhere: Mutex<Option<(String, Credentials)>>,
}

impl Connection {
    /// Like Docker, accepts a registry without TLS on loopback, and else only if `is_plain`.
    pub async fn open(
        image: &Reference,
        is_plain: bool,
        login: &Login,
        access: Access,
        warn: Warn,
    ) -> Result<Self, ImageError> {
        let host = image.resolve_registry();
        let client = http::client(host)?;

        let scheme = if is_plain { "http" } else { "https" };
        let (root, greeting) = match greet(&client, scheme, host).await {
            Err(ImageError::Unreachable(_)) if is_loopback(host) => {
                greet(&client, "http", host).await?
            }
            greeted => greeted?,
        };

        let real_root = greeting.url().clone();
        let challenge = if real_root.origin() == root.origin() {
            Challenge::of(&greeting)
        } else {
            None
        };
        let connection = Self {
            image: image.clone(),
            client,
            root,
            login: login.clone(),
            access,
            warn,
            challenge: Mutex::new(challenge),
            credentials: Mutex::new(Credentials::Anonymous),
            real_root,
            elsewhere: Mutex::new(None),
        };
        connection.authorize().await?;
        Ok(connection)
    }

    /// Begins a request for a path below the repository.
    pub fn request(&self, method: Method, path: &str) -> Request {
        let mut url = self.root.clone();
        url.set_path(&format!(
            "{}{}/{path}",
            self.root.path(),
            self.image.repository()
        ));
        if let Some(mirrored) = self.image.namespace() {
            url.query_pairs_mut().append_pair("ns", mirrored);
        }
        Request {
            method,
            url,
            header: None,
            body: None,
        }
    }

    /// The digest or the tag of the image.
    pub fn version(&self) -> &str {
        self.image.digest().or(self.image.tag()).unwrap_or("latest")
    }

    /// Returns the manifest or index with this tag or digest.
    pub async fn document(&self, version: &str) -> Result<Vec<u8>, ImageError> {
        let request = Request {
            header: Some((header::ACCEPT, DOCUMENT_TYPES.join(", "))),
            ..self.request(Method::GET, &format!("manifests/{version}"))
        };
        let document = read_document(self.send(&request).await?).await?;

        let is_digest = version.contains(':');
        if is_digest && !digest::matches(version, &*document)? {
            return Err(ImageError::Damaged("a manifest does not match its digest"));
        }
        Ok(document)
    }

    /// Returns the digest of the image's manifest or index. Docker Hub does not count a `HEAD` request as a pull.
    pub async fn digest(&self) -> Result<String, ImageError> {
        let request = Request {
            header: Some((header::ACCEPT, DOCUMENT_TYPES.join(", "))),
            ..self.request(Method::HEAD, &format!("manifests/{}", self.version()))
        };
        let answer = self.send(&request).await?;

        let stated = answer.headers().get("docker-content-digest");
        match stated.and_then(|value| value.to_str().ok()) {
            Some(stated) if stated.starts_with(digest::PREFIX) => Ok(stated.to_owned()),
            _ => Ok(digest::of(&self.document(self.version()).await?)),
        }
    }

    /// Returns a successful answer. Waits while the registry is busy.
    pub async fn send(&self, request: &Request) -> Result<Response, ImageError> {
        let answer = self
            .until_served(async || self.send_authorized(request).await)
            .await?;
        if answer.status().is_success() {
            return Ok(answer);
        }

        let server = answer.url().clone();
        let refusal = Refusal::read(answer).await;
        Err(match refusal.status {
            StatusCode::NOT_FOUND if request.method.is_safe() => ImageError::Unknown,
            StatusCode::TOO_MANY_REQUESTS => ImageError::RateLimit(refusal),
            status if is_denial(status) => self.denial(&server, refusal),
            _ => ImageError::Registry(refusal),
        })
    }

    async fn until_served(
        &self,
        attempt: impl AsyncFn() -> Result<Response, ImageError>,
    ) -> Result<Response, ImageError> {
        let mut waited = Duration::ZERO;
        loop {
            let answer = attempt().await?;
            let Some(pause) = pause_after(&answer, waited) else {
                return Ok(answer);
            };

            let notice = format!("waiting {} s for the registry", pause.as_secs());
            (self.warn)(&notice, &Refusal::read(answer).await);
            tokio::time::sleep(pause).await;
            waited += pause;
        }
    }

    /// Tries again with new credentials after a denial. Some registries answer an expired token with 403.
    async fn send_authorized(&self, request: &Request) -> Result<Response, ImageError> {
        let mut answer = self.send_once(request).await?;
        if is_denial(answer.status()) && self.is_own(answer.url()) {
            if let Some(challenge) = Challenge::of(&answer) {
                *self.challenge.lock() = Some(challenge);
            }
            self.authorize().await?;
            answer = self.send_once(request).await?;
        }

        if is_denial(answer.status()) && !self.is_own(answer.url()) {
            return self.send_elsewhere(request, answer).await;
        }
        Ok(answer)
    }

    /// Repeats a request at the server to which it was redirected, with credentials for that server.
    async fn send_elsewhere(
        &self,
        request: &Request,
        denial: Response,
    ) -> Result<Response, ImageError> {
        let url = denial.url();
        let server = address(url);
        let is_downgrade = self.root.scheme() == "https" && url.scheme() != "https";
        if is_downgrade {
            return Ok(denial);
        }
        let Some(challenge) = Challenge::of(&denial) else {
            return Ok(denial);
        };

        let known = self.elsewhere.lock().clone();
        if let Some((_, credentials)) = known.filter(|(address, _)| *address == server) {
            let answer = self.send_to(url, request, &credentials).await?;
            if !is_denial(answer.status()) {
                return Ok(answer);
            }
        }

        let credentials = self.answer(url, challenge).await?;
        *self.elsewhere.lock() = Some((server, credentials.clone()));
        self.send_to(url, request, &credentials).await
    }

    async fn send_once(&self, request: &Request) -> Result<Response, ImageError> {
        let credentials = if self.is_own(&request.url) {
            self.credentials.lock().clone()
        } else {
            Credentials::Anonymous
        };
        self.send_to(&request.url, request, &credentials).await
    }

    async fn send_to(
        &self,
        url: &Url,
        request: &Request,
        credentials: &Credentials,
    ) -> Result<Response, ImageError> {
        let mut builder = self.client.request(request.method.clone(), url.clone());
        if let Some((name, value)) = &request.header {
            builder = builder.header(name, value);
        }
        Ok(http::send(credentials.add_to(builder), request.body.as_ref()).await?)
    }

    /// False for other servers to which the registry refers.
    fn is_own(&self, url: &Url) -> bool {
        url.origin() == self.root.origin()
    }

    /// Answers the registry's last challenge.
    async fn authorize(&self) -> Result<(), ImageError> {
        let Some(challenge) = self.challenge.lock().clone() else {
            return Ok(());
        };
        let credentials = self.answer(&self.root, challenge).await?;
        *self.credentials.lock() = credentials;
        Ok(())
    }

    /// Looks a server's login up each time, because those of credential helpers expire. A server that only stores
    /// blobs never gets the registry's login.
    fn login_for(&self, server: &Url) -> Option<DockerCredential> {
        let of_registry = || self.login.find(self.image.resolve_registry());
        if self.is_own(server) {
            return of_registry();
        }

        let own = self.login.for_other_host().find(&address(server));
        if server.origin() == self.real_root.origin() {
            return own.or_else(of_registry);
        }
        own
    }

    /// Returns the credentials that the challenge of `server` asks for.
    async fn answer(&self, server: &Url, challenge: Challenge) -> Result<Credentials, ImageError> {
        let Challenge::Bearer {
            realm,
            service,
            repository,
        } = challenge
        else {
            return Ok(Credentials::of_login(self.login_for(server).as_ref()));
        };

        let actions = match self.access {
            Access::Pull => "pull",
            Access::Push => "pull,push",
        };
        let repository = repository.as_deref().unwrap_or(self.image.repository());
        let mut fields = vec![("scope", format!("repository:{repository}:{actions}"))];
        fields.extend(service.map(|service| ("service", service)));
        self.token(server, &realm, &fields)
            .await
            .map(Credentials::Token)
    }

    async fn token(
        &self,
        server: &Url,
        realm: &str,
        fields: &[(&str, String)],
    ) -> Result<String, ImageError> {
        let login = self.login_for(server);
        let request = || match &login {
            // `az acr login` stores such a token, which OAuth 2 exchanges for an access token.
            Some(DockerCredential::IdentityToken(token)) => {
                let grant = [
                    ("grant_type", "refresh_token".to_owned()),
                    ("refresh_token", token.clone()),
                    ("client_id", "fpagent".to_owned()),
                ];
                self.client.post(realm).form(&[fields, &grant].concat())
            }
            login => {
                Credentials::of_login(login.as_ref()).add_to(self.client.get(realm).query(fields))
            }
        };

        let answer = self
            .until_served(async || http::send(request(), None).await.map_err(token_failure))
            .await?;
        match answer.status() {
            status if status.is_success() => {}
            status if is_denial(status) => {
                return Err(self.denial(server, Refusal::read(answer).await));
            }
            _ => return Err(token_failure(Refusal::read(answer).await)),
        }

        let answer: TokenAnswer =
            serde_json::from_slice(&read_document(answer).await?).map_err(token_failure)?;
        answer
            .token
            .or(answer.access_token)
            .ok_or(ImageError::Protocol("the token is missing"))
    }

    fn denial(&self, server: &Url, refusal: Refusal) -> ImageError {
        if self.is_own(server) {
            self.login.denial(self.image.resolve_registry(), refusal)
        } else {
            ImageError::DeniedElsewhere(address(server), refusal)
        }
    }
}

/// Returns the root of a registry's API, and the answer from there.
async fn greet(client: &Client, scheme: &str, host: &str) -> Result<(Url, Response), ImageError> {
    let root = Url::parse(&format!("{scheme}://{host}/v2/")).map_err(std::io::Error::other)?;
    let answer = http::send(client.get(root.clone()), None).await?;
    Ok((root, answer))
}

/// `HOST[:PORT]`, as `docker login` takes it.
fn address(url: &Url) -> String {
    let host = url.host_str().unwrap_or_default();
    url.port()
        .map_or(host.to_owned(), |port| format!("{host}:{port}"))
}

pub(super) async fn read_document(answer: Response) -> Result<Vec<u8>, ImageError> {
    http::body(answer, MAX_DOCUMENT)
        .await?
        .ok_or(ImageError::Protocol("a document has more than 16 MiB"))
}

/// Returns how long to wait before the next attempt, or `None` if the answer is final.
fn pause_after(answer: &Response, waited: Duration) -> Option<Duration> {
    let (pause, limit) = match (answer.status().as_u16(), http::retry_after(answer)) {
        (429 | 503, Some(announced)) => (announced, ANNOUNCED_WAIT),
        (429, None) => (waited, UNANNOUNCED_WAIT),
        _ => return None,
    };

    let pause = pause.max(Duration::from_secs(1));
    (waited.saturating_add(pause) <= limit).then_some(pause)
}

fn is_denial(status: StatusCode) -> bool {
    matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN)
}

fn token_failure(cause: impl std::error::Error + Send + Sync + 'static) -> ImageError {
    ImageError::TokenServer(cause.into())
}

fn is_loopback(registry: &str) -> bool {
    let host = registry.split_once(':').map_or(registry, |(host, _)| host);
    host == "localhost" || host.parse().is_ok_and(|host: IpAddr| host.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::is_loopback;

    #[test]
    fn only_this_machine_may_answer_without_tls() {
        assert!(
            ["localhost", "localhost:5000", "127.0.0.2:1"]
                .into_iter()
                .all(is_loopback)
        );
        let others = ["localhost.example", "127.0.0.1.example:5000", "192.0.2.1"];
        assert!(!others.into_iter().any(is_loopback));
    }
}
