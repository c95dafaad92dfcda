//! `kfs-server user invite`, and the advice that follows a new user.

use super::{Cluster, connected};
use anyhow::{bail, ensure};
use kfs_base::errln;
use kfs_base::escape::quoted;
use kfs_config::exposes_secret;
use kfs_config::invitation::Invitation;
use kfs_kafka::KafkaSettings;
use kfs_kafka::admin::doctor;
use proto::log::LogError;
use proto::message::UserName;
use std::path::{Path, PathBuf};
use std::time::Duration;
use zeroize::Zeroizing;

const TEST_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(clap::Args)]
pub struct Args {
    /// The user's name.
    name: String,
    /// The file to write [default: NAME.kfs].
    #[arg(long, value_name = "FILE")]
    invite: Option<PathBuf>,
    /// The clients' brokers and Kafka settings, as a configuration file or Java properties.
    #[arg(long, value_name = "FILE")]
    client_config: Option<PathBuf>,
    #[command(flatten)]
    cluster: Cluster,
}

pub fn run(args: &Args) -> anyhow::Result<()> {
    let setting = args.cluster.setting()?;
    let name = UserName::new(&args.name)?;
    let invitation = tested(&name, &setting.kafka, args.client_config.as_deref())?;
    let users = connected(&setting, async |mut admin| Ok(admin.user_list().await?))?;
    ensure!(users.iter().any(|user| user.name == name), "there is no user {name}; add one with `user add --invite`");
    let file = args.invite.clone().unwrap_or_else(|| format!("{name}.kfs").into());
    invitation.write(&file)?;
    print_next_step(&name, Some(&file), &setting.kafka);
    Ok(())
}

/// An invitation whose settings Kafka has not refused. The clients' listener may be unreachable from a server.
pub fn tested(name: &UserName, server: &KafkaSettings, client_config: Option<&Path>) -> anyhow::Result<Invitation> {
    let invitation = Invitation::new(name, server, client_config)?;
    let Some(file) = client_config else { return Ok(invitation) };
    if exposes_secret(file) {
        errln!("kfs-server: warning: other users can read the Kafka password in {file:?}; run `chmod o-r` on it");
    }
    let settings = KafkaSettings { timeout: TEST_TIMEOUT, ..invitation.kafka_settings() };
    match doctor::test_connection(&settings, &|_| {}) {
        Ok(()) => {}
        Err(error @ LogError::Refused { .. }) => bail!("the clients' settings in {file:?} do not work: {error}"),
        Err(error) => errln!("kfs-server: warning: cannot test the clients' settings from this machine: {error}"),
    }
    Ok(invitation)
}

pub fn random_password() -> Zeroizing<Vec<u8>> {
    Zeroizing::new(format!("{:032x}", u128::from_le_bytes(proto::random::random())).into_bytes())
}

pub fn print_next_step(name: &UserName, invitation: Option<&Path>, kafka: &KafkaSettings) {
    if let Some(file) = invitation {
        let copy = quoted(file.file_name().unwrap_or_default());
        return errln!("send {} to {name} privately; next, on the user's machine: kfs login {copy}", file.display());
    }
    errln!("next, on the user's machine: {}", login_command(name, kafka));
    if kafka.properties.contains_key("security.protocol") {
        errln!(
            "that needs Kafka's settings; `kfs-server user invite {name} --client-config FILE` packs them in a file"
        );
    }
}

fn login_command(name: &UserName, kafka: &KafkaSettings) -> String {
    let address = quoted(format!("{name}@{}", kafka.brokers.replace(' ', "")));
    match kafka.prefix.as_str() {
        "kfs" => format!("kfs login {address}"),
        prefix => format!("kfs login {address} --prefix={prefix}"),
    }
}
