//! JSON web tokens (RFC 7519). The member that handles a login signs the token, and any member can
//! verify it.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{
    self as sig, EcdsaKeyPair, EcdsaSigningAlgorithm, Ed25519KeyPair, KeyPair, RsaEncoding,
    RsaKeyPair, UnparsedPublicKey, VerificationAlgorithm,
};
use aws_lc_rs::{error, hmac};
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use castd_storage::Error;
use castd_storage::auth::Caller;
use castd_tls::pem::{self, Block};
use rustls::pki_types::PrivateKeyDer;
use serde::Deserialize;
use serde_json::json;
use x509_parser::parse_x509_certificate;

/// The settings of `--auth-token=jwt`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct JwtOptions {
    /// The name of the signature algorithm (`sign-method`), such as `RS256`.
    pub method: String,
    /// The file with the key that verifies tokens (`pub-key`). Optional if `private_key` is set.
    pub public_key: Option<PathBuf>,
    /// The file with the key that signs tokens (`priv-key`).
    pub private_key: Option<PathBuf>,
    /// How long a token is valid (`ttl`).
    pub ttl: Duration,
}

/// A signature algorithm for tokens, as defined in RFC 7518 or RFC 8037.
#[derive(Clone, Copy)]
enum Method {
    Hmac(hmac::Algorithm),
    Rsa(&'static dyn RsaEncoding, &'static dyn VerificationAlgorithm),
    Ecdsa(&'static EcdsaSigningAlgorithm, &'static dyn VerificationAlgorithm),
    Ed25519,
}

impl Method {
    fn find(name: &str) -> Option<Self> {
        Some(match name {
            "HS256" => Self::Hmac(hmac::HMAC_SHA256),
            "HS384" => Self::Hmac(hmac::HMAC_SHA384),
            "HS512" => Self::Hmac(hmac::HMAC_SHA512),
            "RS256" => Self::Rsa(&sig::RSA_PKCS1_SHA256, &sig::RSA_PKCS1_2048_8192_SHA256),
            "RS384" => Self::Rsa(&sig::RSA_PKCS1_SHA384, &sig::RSA_PKCS1_2048_8192_SHA384),
            "RS512" => Self::Rsa(&sig::RSA_PKCS1_SHA512, &sig::RSA_PKCS1_2048_8192_SHA512),
            "PS256" => Self::Rsa(&sig::RSA_PSS_SHA256, &sig::RSA_PSS_2048_8192_SHA256),
            "PS384" => Self::Rsa(&sig::RSA_PSS_SHA384, &sig::RSA_PSS_2048_8192_SHA384),
            "PS512" => Self::Rsa(&sig::RSA_PSS_SHA512, &sig::RSA_PSS_2048_8192_SHA512),
            "ES256" => {
                Self::Ecdsa(&sig::ECDSA_P256_SHA256_FIXED_SIGNING, &sig::ECDSA_P256_SHA256_FIXED)
            }
            "ES384" => {
                Self::Ecdsa(&sig::ECDSA_P384_SHA384_FIXED_SIGNING, &sig::ECDSA_P384_SHA384_FIXED)
            }
            "ES512" => {
                Self::Ecdsa(&sig::ECDSA_P521_SHA512_FIXED_SIGNING, &sig::ECDSA_P521_SHA512_FIXED)
            }
            "EdDSA" => Self::Ed25519,
            _ => return None,
        })
    }
}

enum Signer {
    Hmac(hmac::Key),
    Rsa(Box<RsaKeyPair>, &'static dyn RsaEncoding),
    Ecdsa(EcdsaKeyPair),
    Ed25519(Ed25519KeyPair),
}

impl Signer {
    /// Creates a signer from a key file. For HMAC, the whole file is the secret. For the other
    /// methods, the file must contain a private key in PEM format.
    fn load(method: Method, KeyFile { path, text }: &KeyFile<'_>) -> Result<Self, String> {
        if let Method::Hmac(algorithm) = method {
            return Ok(Self::Hmac(hmac::Key::new(algorithm, text)));
        }
        let key = pem::blocks(text, path).iter().find_map(Block::private_key);
        let key = key.ok_or_else(|| invalid_key(method, path))?;
        let signer = match (method, &key) {
            (Method::Rsa(encoding, _), PrivateKeyDer::Pkcs1(key)) => {
                RsaKeyPair::from_der(key.secret_pkcs1_der())
                    .map(|key_pair| Self::Rsa(Box::new(key_pair), encoding))
            }
            (Method::Rsa(encoding, _), key) => RsaKeyPair::from_pkcs8(key.secret_der())
                .map(|key_pair| Self::Rsa(Box::new(key_pair), encoding)),
            (Method::Ecdsa(algorithm, _), key) => {
                EcdsaKeyPair::from_private_key_der(algorithm, key.secret_der()).map(Self::Ecdsa)
            }
            // Only `Method::Ed25519` is left, because HMAC was handled above.
            (_, key) => Ed25519KeyPair::from_pkcs8(key.secret_der()).map(Self::Ed25519),
        };
        signer.map_err(|_| invalid_key(method, path))
    }

    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, error::Unspecified> {
        let random = SystemRandom::new();
        match self {
            Self::Hmac(key) => Ok(hmac::sign(key, message).as_ref().to_vec()),
            Self::Rsa(key_pair, encoding) => {
                let mut signature = vec![0; key_pair.public_modulus_len()];
                key_pair.sign(*encoding, &random, message, &mut signature)?;
                Ok(signature)
            }
            Self::Ecdsa(key_pair) => Ok(key_pair.sign(&random, message)?.as_ref().to_vec()),
            Self::Ed25519(key_pair) => Ok(key_pair.sign(message).as_ref().to_vec()),
        }
    }

    /// The verifier for this signer's tokens.
    fn verifier(&self, method: Method) -> Verifier {
        match self {
            Self::Hmac(key) => Verifier::Hmac(key.clone()),
            Self::Rsa(key_pair, _) => Verifier::new(method, key_pair.public_key().as_ref()),
            Self::Ecdsa(key_pair) => Verifier::new(method, key_pair.public_key().as_ref()),
            Self::Ed25519(key_pair) => Verifier::new(method, key_pair.public_key().as_ref()),
        }
    }
}

enum Verifier {
    Hmac(hmac::Key),
    PublicKey(UnparsedPublicKey<Vec<u8>>),
}

impl Verifier {
    /// Creates a verifier from `public_key`, which is either in the algorithm's own format or an
    /// X.509 `SubjectPublicKeyInfo`. For HMAC, `public_key` is the shared secret.
    fn new(method: Method, public_key: &[u8]) -> Self {
        let algorithm = match method {
            Method::Hmac(algorithm) => {
                return Self::Hmac(hmac::Key::new(algorithm, public_key));
            }
            Method::Rsa(_, algorithm) | Method::Ecdsa(_, algorithm) => algorithm,
            Method::Ed25519 => &sig::ED25519,
        };
        Self::PublicKey(UnparsedPublicKey::new(algorithm, public_key.to_vec()))
    }

    /// Creates a verifier from the first usable public key or certificate in a PEM file.
    fn load(method: Method, KeyFile { path, text }: &KeyFile<'_>) -> Result<Self, String> {
        for block in pem::blocks(text, path) {
            let verifier = match parse_x509_certificate(&block.contents) {
                Ok((_, certificate)) => Self::new(method, certificate.public_key().raw),
                // The block is not a certificate, so try it as a bare public key.
                Err(_) => Self::new(method, &block.contents),
            };
            let is_usable = matches!(&verifier, Self::PublicKey(key) if key.parse().is_ok());
            if is_usable {
                return Ok(verifier);
            }
        }
        Err(invalid_key(method, path))
    }

    fn is_valid(&self, message: &[u8], signature: &[u8]) -> bool {
        match self {
            Self::Hmac(key) => hmac::verify(key, message, signature).is_ok(),
            Self::PublicKey(key) => key.verify(message, signature).is_ok(),
        }
    }
}

/// Signs and verifies tokens.
pub struct JwtKey {
    /// The name of the signature algorithm, such as `RS256`.
    name: String,
    ttl: Duration,
    /// Signs tokens. `None` if the member has no private key, and so can only verify tokens.
    signer: Option<Signer>,
    verifier: Verifier,
}

impl std::fmt::Debug for JwtKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("JwtKey").field("name", &self.name).finish_non_exhaustive()
    }
}

#[derive(Deserialize)]
struct Header {
    alg: String,
}

/// The JWT claims that etcd requires or checks. The numbers are `f64`, because a token may contain
/// fractional numbers.
#[derive(Deserialize)]
struct Claims {
    username: String,
    revision: f64,
    /// The Unix time in seconds at which the token expires.
    #[serde(default = "never")]
    exp: f64,
    /// "Not before": the Unix time in seconds at which the token becomes valid.
    #[serde(default)]
    nbf: f64,
}

/// The expiry time of a token that has no `exp` claim.
fn never() -> f64 {
    f64::INFINITY
}

impl JwtKey {
    /// Reads the key files that `options` names.
    ///
    /// # Errors
    /// When the method is unknown, a key is missing or invalid, or the public key does not match
    /// the private key.
    pub fn load(options: &JwtOptions) -> Result<Self, String> {
        let method = Method::find(&options.method).ok_or_else(|| {
            format!("auth: invalid auth signature method {:?} in --auth-token", options.method)
        })?;
        let private_key = KeyFile::read(options.private_key.as_deref())?;
        let signer = private_key.map(|file| Signer::load(method, &file)).transpose()?;
        let public_key_path = match method {
            // HMAC signs and verifies with the same secret, so a public key is ignored.
            Method::Hmac(_) => None,
            _ => options.public_key.as_deref(),
        };
        let public_key = KeyFile::read(public_key_path)?;
        let verifier = match (public_key, &signer) {
            (Some(file), _) => Verifier::load(method, &file)?,
            (None, Some(signer)) => signer.verifier(method),
            (None, None) => return Err("auth: missing key data in --auth-token".to_owned()),
        };
        let key = Self { name: options.method.clone(), ttl: options.ttl, signer, verifier };
        // Check that the two keys match, by signing and verifying an empty message.
        if let Some(signer) = &key.signer {
            let signature = signer.sign(b"").map_err(|_| "auth: the private key cannot sign")?;
            if !key.verifier.is_valid(b"", &signature) {
                return Err("auth: public and private keys don't match".to_owned());
            }
        }
        Ok(key)
    }

    /// Creates a signed token for `username`. `revision` is the auth revision at the time of the
    /// login.
    ///
    /// # Errors
    /// [`Error::TokenVerifyOnly`] if this member has no private key, or if signing fails.
    pub fn sign(&self, username: &str, revision: u64) -> Result<String, Error> {
        let signer = self.signer.as_ref().ok_or(Error::TokenVerifyOnly)?;
        let expiry = (now() + self.ttl.as_secs_f64()) as u64;
        let header = json!({ "alg": self.name, "typ": "JWT" });
        let claims = json!({ "exp": expiry, "revision": revision, "username": username });
        let message = format!("{}.{}", encode(&header), encode(&claims));
        let signature = signer.sign(message.as_bytes()).map_err(|_| Error::TokenVerifyOnly)?;
        Ok(format!("{message}.{}", BASE64_URL_SAFE_NO_PAD.encode(signature)))
    }

    /// Returns the token's user if the token is valid.
    pub fn verify(&self, token: &str) -> Option<Caller> {
        let (message, signature) = token.rsplit_once('.')?;
        let (header, claims) = message.split_once('.')?;
        // Accept only the configured algorithm, so that a forged token cannot select a weaker one.
        if decode::<Header>(header)?.alg != self.name {
            return None;
        }
        let signature = BASE64_URL_SAFE_NO_PAD.decode(signature).ok()?;
        if !self.verifier.is_valid(message.as_bytes(), &signature) {
            return None;
        }
        let claims: Claims = decode(claims)?;
        // Like etcd, round both times down to whole seconds.
        let validity_period = claims.nbf.floor()..claims.exp.floor();
        if !validity_period.contains(&now()) {
            return None;
        }
        Some(Caller { username: claims.username.into(), revision: claims.revision as u64 })
    }
}

struct KeyFile<'a> {
    path: &'a Path,
    text: Vec<u8>,
}

impl<'a> KeyFile<'a> {
    /// Reads the key file at `path`. Returns `None` if there is no path. As in etcd, an empty file
    /// also counts as no key, so an HMAC secret is never empty.
    fn read(path: Option<&'a Path>) -> Result<Option<Self>, String> {
        let Some(path) = path else { return Ok(None) };
        let text =
            fs::read(path).map_err(|error| format!("cannot read {}: {error}", path.display()))?;
        Ok((!text.is_empty()).then_some(Self { path, text }))
    }
}

/// Returns the error message for a key file that contains no usable key for `method`.
fn invalid_key(method: Method, path: &Path) -> String {
    let kind = match method {
        Method::Hmac(_) => "HMAC",
        Method::Rsa(..) => "two-prime RSA",
        Method::Ecdsa(..) => "ECDSA",
        Method::Ed25519 => "Ed25519",
    };
    format!("{} has no {kind} key of the length that --auth-token needs", path.display())
}

/// The current Unix time in seconds.
fn now() -> f64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64()
}

/// Encodes the header or the claims of a token as base64-encoded JSON.
fn encode(part: &serde_json::Value) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(part.to_string())
}

/// Decodes the header or the claims of a token, which are base64-encoded JSON.
fn decode<T: for<'a> Deserialize<'a>>(part: &str) -> Option<T> {
    let json = BASE64_URL_SAFE_NO_PAD.decode(part).ok()?;
    // Parse into a JSON object first. Parsing directly into `T` would also accept a JSON array.
    let object = serde_json::from_slice(&json).ok()?;
    serde_json::from_value(serde_json::Value::Object(object)).ok()
}
