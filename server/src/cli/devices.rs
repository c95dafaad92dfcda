//! `kfs-server user devices`, and the parts that `kfs devices` shares with it.

mod actions;

use super::{Cluster, connected};
use anyhow::{Context, ensure};
use kfs_base::outln;
use proto::message::{Device, DeviceAction, UserName};

/// `revoke` is a positional argument, so that connection flags may come before or after it.
#[derive(clap::Args)]
pub struct DeviceArgs {
    /// Revoke a device, wait for its sessions to end, and show its destructive actions [default: list the devices].
    #[arg(value_name = "revoke", value_parser = ["revoke"], hide_possible_values = true, requires = "device")]
    action: Option<String>,
    /// The device to revoke.
    pub device: Option<String>,
    /// Print the list as JSON.
    #[arg(long, conflicts_with = "action")]
    json: bool,
}

impl DeviceArgs {
    /// Prints what a revoked device did, and how to undo it. A missing list is only a warning.
    pub fn print_actions(user: &UserName, listed: anyhow::Result<Vec<DeviceAction>>) -> anyhow::Result<()> {
        match listed {
            Ok(listed) => actions::lines(user, listed).iter().try_for_each(|line| outln!("{line}"))?,
            Err(error) => kfs_base::errln!("warning: cannot list what the device did: {error:#}; {}", actions::CHECK),
        }
        Ok(())
    }

    /// `current` is the device that runs the command.
    pub fn print(&self, devices: &[Device], current: Option<&str>) -> anyhow::Result<()> {
        let rows = devices.iter().map(|device| {
            let time = device.last_login.and_then(|time| jiff::Timestamp::from_second(time.secs).ok());
            let time = time.map(|time| time.to_string());
            (device.name.as_str(), time, current == Some(device.name.as_str()))
        });
        if self.json {
            let rows = rows.map(
                |(name, time, current)| serde_json::json!({ "name": name, "last_login": time, "current": current }),
            );
            return Ok(outln!("{}", rows.collect::<serde_json::Value>())?);
        }
        outln!("{:<32} LAST LOGIN", "NAME")?;
        for (name, time, is_current) in rows {
            let (name, note) = (name.escape_debug().to_string(), if is_current { "  (this device)" } else { "" });
            outln!("{name:<32} {}{note}", time.as_deref().unwrap_or("-"))?;
        }
        Ok(())
    }
}

pub(super) fn run(user: &str, args: &DeviceArgs, cluster: &Cluster) -> anyhow::Result<()> {
    let user = UserName::new(user)?;
    connected(&cluster.setting()?, async |mut admin| {
        let Some(device) = &args.device else {
            let listed = admin.devices(&user).await.with_context(|| format!("cannot list the devices of {user}"))?;
            return args.print(&listed.0, None);
        };
        let revoked = admin.revoke_device(&user, device).await;
        let existed = revoked.with_context(|| format!("cannot revoke the device {device:?} of {user}"))?;
        let actions = admin.device_actions(&user, device).await;
        if existed {
            outln!("revoked the device {} of {user}", device.escape_debug())?;
        } else {
            ensure!(
                actions.as_ref().is_ok_and(|actions| !actions.is_empty()),
                "{user} has no device {device:?}; list them with `kfs-server user devices {user}`"
            );
            outln!("the device {} of {user} was already revoked", device.escape_debug())?;
        }
        DeviceArgs::print_actions(&user, actions)
    })
}
