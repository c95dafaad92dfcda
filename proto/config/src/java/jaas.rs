//! Translates `sasl.jaas.config`: `MODULE FLAG NAME=VALUE ...;`. Errors never quote the text, which holds a password.

use super::{Translated, USE_TOKEN_COMMAND, truststore};
use kfs_kafka::logins::msk;
use std::collections::BTreeMap;
use std::path::Path;

const SYNTAX: &str = "expected one login module, like `...ScramLoginModule required username=\"U\" password=\"P\";`; \
                      end each continued line with a backslash";

pub(super) fn translate(file: &Path, text: &str) -> Result<Translated<'static>, String> {
    let (module, options) = parse(text).ok_or(SYNTAX)?;
    let names: &[(&str, &'static str)] = match module.rsplit('.').next().unwrap_or_default() {
        "PlainLoginModule" | "ScramLoginModule" => {
            if options.get("tokenauth").is_some_and(|value| value == "true") {
                return Err("kfs cannot use delegation tokens; ask for a SCRAM user".to_owned());
            }
            if !options.contains_key("username") || !options.contains_key("password") {
                return Err(SYNTAX.to_owned());
            }
            &[("username", "sasl.username"), ("password", "sasl.password")]
        }
        "Krb5LoginModule" => &[
            ("principal", "sasl.kerberos.principal"),
            ("keyTab", "sasl.kerberos.keytab"),
            ("serviceName", "sasl.kerberos.service.name"),
        ],
        "OAuthBearerLoginModule" => &[
            ("clientId", "sasl.oauthbearer.client.id"),
            ("clientSecret", "sasl.oauthbearer.client.secret"),
            ("scope", "sasl.oauthbearer.scope"),
            // Strimzi's names.
            ("oauth.client.id", "sasl.oauthbearer.client.id"),
            ("oauth.client.secret", "sasl.oauthbearer.client.secret"),
            ("oauth.scope", "sasl.oauthbearer.scope"),
            ("oauth.token.endpoint.uri", "sasl.oauthbearer.token.endpoint.url"),
        ],
        "IAMLoginModule" => &[],
        _ => return Err(USE_TOKEN_COMMAND.to_owned()),
    };
    let mut translated: Translated =
        names.iter().filter_map(|(java, ours)| Some((*ours, options.get(java)?.clone()))).collect();
    let extensions: Vec<String> = options
        .iter()
        .filter_map(|(name, value)| Some(format!("{}={value}", name.strip_prefix("extension_")?)))
        .collect();
    if !extensions.is_empty() {
        translated.push(("sasl.oauthbearer.extensions", extensions.join(",")));
    }
    let aws = BTreeMap::from_iter(options.iter().filter(|(name, _)| name.starts_with("aws")));
    if !aws.is_empty() {
        translated.push((msk::OPTIONS, serde_json::to_string(&aws).expect("strings serialize")));
    }
    if module.ends_with("OAuthBearerLoginModule") {
        translated.extend(token_endpoint(file, &options)?);
    }
    Ok(translated)
}

/// Java takes the token endpoint's TLS settings from this line. Strimzi puts `oauth.` before their names.
fn token_endpoint(file: &Path, options: &BTreeMap<&str, String>) -> Result<Translated<'static>, String> {
    let get = |key: &str| options.get(key).or(options.get(format!("oauth.{key}").as_str())).map(String::as_str);
    let unsupported = ["access.token", "refresh.token", "password.grant.username", "audience"];
    if let Some(option) = unsupported.into_iter().find(|option| get(&format!("oauth.{option}")).is_some()) {
        return Err(format!("oauth.{option} has no translation: {USE_TOKEN_COMMAND}"));
    }
    if get("ssl.keystore.location").or(get("ssl.keystore.key")).is_some() {
        crate::warn_once("kfs sends no client certificate to the token endpoint; if it needs one, use `token_command`");
    }
    let mut translated = truststore(file, ["https.ca.location", "https.ca.pem"], get)?;
    translated.extend(get("token.endpoint.uri").map(|_| ("sasl.oauthbearer.method", "oidc".to_owned())));
    Ok(translated)
}

fn parse(text: &str) -> Option<(&str, BTreeMap<&str, String>)> {
    let (module, rest) = word(text);
    let (_flag, mut rest) = word(rest);
    let mut options = BTreeMap::new();
    while !matches!(rest.trim(), "" | ";") {
        let (name, after_name) = word(rest);
        let (value, after_value) = value(after_name.trim_start().strip_prefix('=')?.trim_start())?;
        options.insert(name, value);
        rest = after_value;
    }
    Some((module, options))
}

/// The next word and the text after it.
fn word(text: &str) -> (&str, &str) {
    let text = text.trim_start();
    text.split_at(text.find(|c: char| c.is_whitespace() || c == '=' || c == ';').unwrap_or(text.len()))
}

/// The next word or quoted string, and the text after it.
fn value(text: &str) -> Option<(String, &str)> {
    let mut chars = text.chars();
    let Some(quote @ ('"' | '\'')) = chars.next() else {
        let (word, rest) = word(text);
        return Some((word.to_owned(), rest));
    };
    let mut value = String::new();
    loop {
        value.push(match chars.next()? {
            c if c == quote => return Some((value, chars.as_str())),
            '\\' => match chars.next()? {
                'n' => '\n',
                'r' => '\r',
                't' => '\t',
                escaped => escaped,
            },
            c => c,
        });
    }
}
