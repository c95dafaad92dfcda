//! A broker as another team would run it: SASL_SSL with PLAIN, Kerberos and OAUTHBEARER logins, and ACLs.

use super::kdc::{BROKER_PRINCIPAL, Kdc};
use super::tools::Tools;
use super::{Extras, Kafka, Listeners, PASSWORD, USER, addresses};
use crate::Scratch;
use anyhow::Result;
use kfs_base::mutex::lock;
use serde::{Deserialize, Serialize};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, OnceLock};

/// The environment variable that describes, in JSON, a broker that a parent process runs.
pub(crate) const PARENT_BROKER_VAR: &str = "KFS_TEST_MANAGED_KAFKA";

/// [`USER`] and `metered` may do everything; `server` and `client` have no rights until a test grants them.
/// All have [`PASSWORD`]. The broker accepts unsigned tokens.
#[derive(Serialize, Deserialize)]
pub struct ManagedKafka {
    bootstrap: String,
    /// A listener without authentication.
    admin_bootstrap: String,
    dir: PathBuf,
    kdc_dir: PathBuf,
    #[serde(skip)]
    tools: Mutex<Option<(Tools, Scratch)>>,
    /// `None` if a parent process runs the broker and the KDC.
    #[serde(skip)]
    _processes: Option<(Kafka, Kdc)>,
}

impl ManagedKafka {
    /// The one broker of this kind for all tests.
    pub fn shared() -> &'static ManagedKafka {
        static SHARED: OnceLock<Result<ManagedKafka>> = OnceLock::new();
        let find = || match std::env::var(PARENT_BROKER_VAR) {
            Ok(json) => Ok(serde_json::from_str(&json)?),
            Err(_) => ManagedKafka::start(),
        };
        SHARED.get_or_init(find).as_ref().expect("the managed broker starts")
    }

    pub fn bootstrap(&self) -> String {
        self.bootstrap.clone()
    }

    /// Holds the broker's certificates.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The value for `KRB5_CONFIG`.
    pub fn krb5_config(&self) -> PathBuf {
        self.kdc_dir.join("krb5.conf")
    }

    /// The keytab of [`USER`].
    pub fn keytab(&self) -> PathBuf {
        self.kdc_dir.join("user.keytab")
    }

    /// Runs lines of `kafka-topics.sh`, `kafka-configs.sh` and `kafka-acls.sh` as the administrator.
    /// The broker applies a change shortly after this returns.
    pub fn administer(&self, script: &str) -> Result<()> {
        let script = script.replace(&self.bootstrap, &self.admin_bootstrap);
        let mut tools = lock(&self.tools);
        let (tools, _) = match &mut *tools {
            Some(started) => started,
            none => {
                let dir = Scratch::new("tools");
                std::fs::write(dir.join("admin.properties"), "")?;
                none.insert((Tools::start(dir.path())?, dir))
            }
        };
        script.lines().filter(|line| !line.starts_with('#')).try_for_each(|line| tools.run(line))
    }

    fn start() -> Result<ManagedKafka> {
        let kdc = Kdc::start()?;
        let jaas = |mechanism: &str, module: &str, options: &str| {
            format!("listener.name.sasl_ssl.{mechanism}.sasl.jaas.config={module} required {options};")
        };
        let users = [USER, "metered", "server", "client"].map(|user| format!("user_{user}={PASSWORD:?}")).join(" ");
        let keytab = kdc.dir.join("broker.keytab");
        let kerberos =
            format!("isInitiator=false useKeyTab=true storeKey=true keyTab={keytab:?} principal={BROKER_PRINCIPAL:?}");
        let properties = vec![
            "authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer".to_owned(),
            format!("super.users=User:ANONYMOUS;User:{USER};User:metered"),
            "sasl.enabled.mechanisms=PLAIN,GSSAPI,OAUTHBEARER".to_owned(),
            "sasl.kerberos.service.name=kafka".to_owned(),
            jaas("plain", "org.apache.kafka.common.security.plain.PlainLoginModule", &users),
            jaas("gssapi", "com.sun.security.auth.module.Krb5LoginModule", &kerberos),
            jaas(
                "oauthbearer",
                "org.apache.kafka.common.security.oauthbearer.OAuthBearerLoginModule",
                "unsecuredLoginStringClaim_sub=broker",
            ),
        ];
        let java_options = vec![format!("-Djava.security.krb5.conf={}", kdc.dir.join("krb5.conf").display())];
        let extras = Extras { properties, java_options, ..Extras::default() };
        let kafka = Kafka::start_with(1, Listeners::Secured(Ipv4Addr::LOCALHOST), extras)?;
        Ok(ManagedKafka {
            bootstrap: kafka.bootstrap(),
            admin_bootstrap: addresses(&kafka.brokers, |broker| broker.inner_address),
            dir: kafka.dir().to_owned(),
            kdc_dir: kdc.dir.path().to_owned(),
            tools: Mutex::default(),
            _processes: Some((kafka, kdc)),
        })
    }
}
