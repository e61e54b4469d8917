//! Issues credentials, as `nsc` does.

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use nkeys::KeyPair;
use postrider_core::Env;
use serde_json::{Value, json};

pub(crate) struct Operator {
    /// For a server with one account, which has no memory storage.
    pub(crate) config: String,
    account: KeyPair,
}

const HOUR: i64 = 3_600;

fn limits() -> Value {
    json!({ "subs": -1, "data": -1, "payload": -1, "conn": -1, "disk_storage": -1, "streams": -1, "consumer": -1 })
}

fn jwt(issuer: &KeyPair, subject: &KeyPair, kind: &str, mut claims: Value, seconds: i64) -> String {
    (claims["type"], claims["version"]) = (json!(kind), json!(2));
    let now = Env::system().timestamp().timestamp();
    let claims = json!({ "iss": issuer.public_key(), "sub": subject.public_key(), "iat": now, "exp": now + seconds, "nats": claims });
    let parts = [json!({ "typ": "JWT", "alg": "ed25519-nkey" }), claims];
    let signed = parts.map(|it| BASE64_URL_SAFE_NO_PAD.encode(it.to_string())).join(".");
    format!("{signed}.{}", BASE64_URL_SAFE_NO_PAD.encode(issuer.sign(signed.as_bytes()).unwrap()))
}

impl Operator {
    pub(crate) fn new() -> Self {
        let (operator, [system, account]) =
            (KeyPair::new_operator(), [(); 2].map(|()| KeyPair::new_account()));
        let config = format!(
            "operator: {}\nsystem_account: {1}\nresolver: MEMORY\nresolver_preload {{ {1}: {2}, {3}: {4} }}",
            jwt(&operator, &operator, "operator", json!({}), HOUR),
            system.public_key(),
            jwt(&operator, &system, "account", json!({}), HOUR),
            account.public_key(),
            jwt(&operator, &account, "account", json!({ "limits": limits() }), HOUR),
        );
        Self { config, account }
    }

    /// Returns the text of a `.creds` file that expires after `seconds`.
    pub(crate) fn credentials(&self, seconds: i64) -> String {
        let user = KeyPair::new_user();
        [
            ("NATS USER JWT", jwt(&self.account, &user, "user", limits(), seconds)),
            ("USER NKEY SEED", user.seed().unwrap()),
        ]
        .map(|(name, text)| format!("-----BEGIN {name}-----\n{text}\n------END {name}------\n"))
        .join("\n")
    }
}
