//! A broker as most users find it: behind a real [`crate::link`], with TLS, SCRAM and otherwise default settings.

use super::{Extras, Kafka, Listeners, POM, USER, cache_dir, fetch_class_path};
use crate::link::Site;
use anyhow::Result;

const MECHANISM: &str = "SCRAM-SHA-512";
const PASSWORD: &str = "secret";

impl Kafka {
    /// One broker at the site's address. `socket_buffer_bytes` replaces Kafka's default; with -1, Linux sizes them.
    pub fn start_at(site: &Site, socket_buffer_bytes: Option<i32>) -> Result<Kafka> {
        // Maven cannot download from inside the site.
        site.outside(|| fetch_class_path(&cache_dir()?, POM))?;
        let mut properties = vec![
            format!("sasl.enabled.mechanisms={MECHANISM}"),
            format!(
                "listener.name.sasl_ssl.{}.sasl.jaas.config=\
                 org.apache.kafka.common.security.scram.ScramLoginModule required;",
                MECHANISM.to_lowercase()
            ),
        ];
        if let Some(bytes) = socket_buffer_bytes {
            properties.extend(["send", "receive"].map(|way| format!("socket.{way}.buffer.bytes={bytes}")));
        }
        let format_options = vec!["--add-scram".into(), format!("{MECHANISM}=[name={USER},password={PASSWORD}]")];
        let extras = Extras { properties, format_options, ..Extras::default() };
        let mut kafka = Kafka::start_with(1, Listeners::Secured(Site::ADDRESS), extras)?;
        kafka.use_login(MECHANISM, PASSWORD);
        Ok(kafka)
    }
}
