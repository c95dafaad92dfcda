//! `kfs-server user invite`, and the invitation of a new user.

use super::{Cluster, connected, secret_files};
use anyhow::{bail, ensure};
use kfs_base::{errln, outln};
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
    let file = args.invite.clone().unwrap_or_else(|| format!("{name}.kfs").into());
    if args.invite.is_none() {
        secret_files::ensure_outside_kfs(&file, "invitation", "--invite")?;
    }
    let invitation = tested(&name, &setting.kafka, args.client_config.as_deref())?;
    let users = connected(&setting, async |mut admin| Ok(admin.user_list().await?))?;
    ensure!(users.iter().any(|user| user.name == name), "there is no user {name}; add one with `user add --invite`");
    invitation.write(&file)?;
    Ok(outln!("wrote the invitation {}; send it to {name} privately", file.display())?)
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
