//! The set-up of the benchmarks at a distance: a site with a secured broker and a server, and clients behind links.

use crate::device::Device;
use crate::peers::timed;
use crate::{executable, link_rate};
use anyhow::{Context, Result};
use harness::broker::Broker;
use harness::link::{Conditions, Link, Site};
use harness::{Cluster, Scratch, command};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

/// A quota makes writes reserve their space, as they do for most users.
const QUOTA: &str = "100G";
pub const COMMAND_BOUND: Duration = Duration::from_secs(3600);

#[derive(clap::Args)]
pub struct LinkArgs {
    /// The round trip, in milliseconds.
    #[arg(long = "distance", value_name = "MS", default_value_t = 50)]
    distance_ms: u64,
    /// The link's rate in each direction, in Mbit/s; 0 has no limit.
    #[arg(long = "rate", value_name = "MBIT", default_value_t = 0)]
    rate_mbit: u32,
    /// The share of packets that each direction loses.
    #[arg(long = "loss", value_name = "PERCENT", default_value_t = 0.0, value_parser = parse_loss)]
    loss_percent: f64,
    /// The broker's socket buffers; with -1, Linux sizes them. Kafka's default is 102400.
    #[arg(long = "socket-buffers", value_name = "BYTES", allow_negative_numbers = true)]
    #[arg(value_parser = clap::value_parser!(i32).range(-1..))]
    socket_buffer_bytes: Option<i32>,
}

impl LinkArgs {
    pub fn conditions(&self) -> Conditions {
        let (rate, loss_percent) = (link_rate(self.rate_mbit), self.loss_percent);
        Conditions { rate, loss_percent, ..Conditions::of_ms(self.distance_ms) }
    }

    pub fn start_cluster(&self, site: &Site) -> Result<Cluster> {
        Cluster::start_with(&executable()?, |_| Broker::kafka_at(site, self.socket_buffer_bytes))
    }
}

/// The cost of some work on a client.
#[derive(Clone, Copy)]
pub struct Sample {
    pub seconds: f64,
    /// 0 if it was not measured.
    pub peak_mib: f64,
    pub peak_connections: usize,
}

impl Sample {
    /// Runs `work` on the link's client.
    pub fn of(link: &Link, work: impl FnOnce() -> Result<()>) -> Result<Sample> {
        let (seconds, peak_connections) = link.peak_connections(|| link.on_client(|| timed(work)))?;
        Ok(Sample { seconds, peak_mib: 0.0, peak_connections })
    }

    pub fn of_command(link: &Link, command: &mut Command) -> Result<Sample> {
        Sample::of(link, || command::run(command, COMMAND_BOUND)?.done().map(drop))
    }

    /// Runs `kfs ARGS` in `dir`, and also measures its memory.
    pub fn of_kfs(link: &Link, cluster: &Cluster, device: &Device, args: &[&str], dir: &Path) -> Result<Sample> {
        let (scratch, mut time) = (Scratch::new("time"), Command::new("/usr/bin/time"));
        let (peak, kfs) = (scratch.join("peak"), device.kfs(cluster, args).command);
        time.args(["-f", "%M", "-o"]).arg(&peak).arg(kfs.get_program()).args(kfs.get_args()).current_dir(dir);
        cluster.set_env(&mut time);
        // A helper would hide the login, and may run on the other side of the link.
        time.env("KFS_LINGER", "0");
        let sample = Sample::of_command(link, &mut time)?;
        let peak_kib: f64 = std::fs::read_to_string(peak)?.trim().parse().context("read GNU time's output")?;
        Ok(Sample { peak_mib: peak_kib / 1024.0, ..sample })
    }
}

pub fn add_user(cluster: &Cluster, user: &str) -> Result<Device> {
    let device = Device::of_new_user(cluster, user)?;
    cluster.server_command(&["user", "quota", user, "--bytes", QUOTA]).finish()?;
    Ok(device)
}

fn parse_loss(word: &str) -> Result<f64, &'static str> {
    word.parse().ok().filter(|percent| (0.0..100.0).contains(percent)).ok_or("expected a number from 0 to below 100")
}
