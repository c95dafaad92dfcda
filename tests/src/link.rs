//! Links that delay, limit and drop IP packets between network namespaces. They need root and iproute2.
//!
//! Servers run at a [`Site`], and each [`Link`] joins it to the namespace of one client machine. Unlike the proxy in
//! [`crate::distance`], a link does not end TCP, so handshakes, slow start and socket buffers meet the delay.
//!
//! The namespaces have no names and no route to the host's network. They vanish with the run's last process.

mod namespace;
mod netem;
mod relay;

use anyhow::{Context, Result, ensure};
use namespace::{Entered, Namespace};
use relay::Relay;
use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Ethernet's. Larger packets would shorten slow start.
const MTU: usize = 1500;
/// The buffer of a router in front of a rate limit, measured in transmission time.
const MAX_QUEUE_DELAY: Duration = Duration::from_millis(100);
/// The full segments that fit in the kernel's largest batch (GSO).
const MAX_BATCH_SEGMENTS: usize = 44;
const CONNECTION_SAMPLE_INTERVAL: Duration = Duration::from_millis(100);

/// A link's effect on packets, in each direction. The default does nothing.
#[derive(Clone, Copy, Debug, Default)]
pub struct Conditions {
    pub round_trip: Duration,
    /// Bytes a second, including IP headers; `None` has no limit.
    pub rate: Option<f64>,
    pub loss_percent: f64,
}

impl Conditions {
    /// An outage. TCP retransmits what it loses once other conditions are set.
    pub const STALLED: Conditions = Conditions { round_trip: Duration::ZERO, rate: None, loss_percent: 100.0 };

    pub fn of_ms(round_trip_ms: u64) -> Conditions {
        Conditions { round_trip: Duration::from_millis(round_trip_ms), ..Conditions::default() }
    }

    /// Batches save CPU time, but they are delivered or lost whole. So one takes at most 1 ms of a limited link, and
    /// a lossy link has none.
    fn batch_segments(&self) -> usize {
        let per_ms = self.rate.map_or(usize::MAX, |rate| rate as usize / 1000 / MTU);
        if self.loss_percent > 0.0 { 1 } else { per_ms.clamp(1, MAX_BATCH_SEGMENTS) }
    }
}

/// The servers' network. The thread that creates it stays inside until it drops it, and so do the threads and
/// processes that it starts meanwhile.
pub struct Site {
    namespace: Arc<Namespace>,
    has_netem: bool,
    links: AtomicU8,
    entered: Entered,
}

impl Site {
    /// Where clients reach the site's servers. The range is reserved for documentation.
    pub const ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);

    pub fn enter() -> Result<Site> {
        let namespace = Arc::new(Namespace::create()?);
        namespace.sh(&format!("ip address add {} dev lo", Site::ADDRESS))?;
        let (has_netem, entered) = (netem::is_available(&namespace), namespace.enter()?);
        Ok(Site { namespace, has_netem, links: AtomicU8::new(0), entered })
    }

    /// Runs `work` in the network that this thread came from.
    pub fn outside<T>(&self, work: impl FnOnce() -> Result<T>) -> Result<T> {
        self.entered.previous().run(work)
    }

    /// Adds a client machine behind a link of its own.
    pub fn link(&self, conditions: Conditions) -> Result<Link> {
        let number = self.links.fetch_add(1, Ordering::Relaxed);
        ensure!(number < 250, "a site has addresses for 250 links");
        let (site, client, device) = (self.namespace.clone(), Namespace::create()?, format!("link{number}"));
        let relay = if self.has_netem {
            netem::join(&site, &client, &device)?;
            None
        } else {
            Some(Relay::join(&site, &client, &device)?)
        };
        let address = Ipv4Addr::from_bits(Site::ADDRESS.to_bits() + 1 + u32::from(number));
        for (namespace, own, peer) in [(&*site, Site::ADDRESS, address), (&client, address, Site::ADDRESS)] {
            // CUBIC is Linux's default, whatever this machine has chosen.
            namespace.sh(&format!(
                "ip address add {own} dev {device}
                ip link set {device} mtu {MTU} txqueuelen 10000 up
                ip route add {peer} dev {device} congctl cubic"
            ))?;
        }
        let link = Link { site, client, device, address, relay, reported: Mutex::default() };
        link.set(conditions)?;
        Ok(link)
    }
}

/// A client machine and its link to a [`Site`].
pub struct Link {
    site: Arc<Namespace>,
    client: Namespace,
    /// The name of the network device at both ends.
    device: String,
    address: Ipv4Addr,
    /// `None` if the kernel's netem does the work.
    relay: Option<Relay>,
    reported: Mutex<Usage>,
}

/// The bytes of a client's IP packets since the last [`Link::take_usage`].
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    pub sent_bytes: u64,
    pub received_bytes: u64,
}

impl Link {
    /// Runs `work` on the client machine. The sockets, threads and processes that it creates stay there.
    pub fn on_client<T>(&self, work: impl FnOnce() -> Result<T>) -> Result<T> {
        self.client.run(work)
    }

    /// The client's address.
    pub fn address(&self) -> Ipv4Addr {
        self.address
    }

    /// Also applies to open connections.
    pub fn set(&self, conditions: Conditions) -> Result<()> {
        for namespace in [&*self.site, &self.client] {
            namespace.sh(&format!("ip link set {} gso_max_segs {}", self.device, conditions.batch_segments()))?;
            match &self.relay {
                Some(relay) => relay.set(conditions),
                None => netem::set(namespace, &self.device, conditions)?,
            }
        }
        Ok(())
    }

    /// The local ports of the client's established TCP connections.
    pub fn connections(&self) -> Result<BTreeSet<u16>> {
        const ESTABLISHED: &str = "01";
        let port = |line: &str| {
            let [_, local, _, ESTABLISHED, ..] = Vec::from_iter(line.split_whitespace())[..] else { return None };
            u16::from_str_radix(local.split_once(':')?.1, 16).ok()
        };
        Ok(self.client.read_table("tcp")?.lines().filter_map(port).collect())
    }

    /// Runs `work`, and also returns the most [`Link::connections`] that were seen meanwhile.
    pub fn peak_connections<T>(&self, work: impl FnOnce() -> Result<T>) -> Result<(T, usize)> {
        std::thread::scope(|scope| {
            let (running, ended) = mpsc::channel::<()>();
            let sampler = scope.spawn(move || {
                let mut peak = 0;
                loop {
                    let has_ended = ended.recv_timeout(CONNECTION_SAMPLE_INTERVAL) != Err(RecvTimeoutError::Timeout);
                    peak = peak.max(self.connections()?.len());
                    if has_ended {
                        return anyhow::Ok(peak);
                    }
                }
            });
            let result = work()?;
            drop(running);
            Ok((result, sampler.join().expect("the sampler does not panic")?))
        })
    }

    /// Aborts one of the [`Link::connections`] at the site, which sends the client a reset.
    pub fn reset(&self, port: u16) -> Result<()> {
        self.site.sh(&format!("ss --kill --tcp --numeric dst {}:{port}", self.address))
    }

    pub fn take_usage(&self) -> Result<Usage> {
        let (table, label) = (self.client.read_table("dev")?, format!("{}:", self.device));
        let row = table.split_once(&label).with_context(|| format!("no {label} in {table}"))?.1;
        let column = |index| anyhow::Ok(row.split_whitespace().nth(index).context("a counter is missing")?.parse()?);
        let total = Usage { received_bytes: column(0)?, sent_bytes: column(8)? };
        let reported = std::mem::replace(&mut *self.reported.lock().expect("no holder panics"), total);
        Ok(Usage {
            sent_bytes: total.sent_bytes - reported.sent_bytes,
            received_bytes: total.received_bytes - reported.received_bytes,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tree::Random;
    use std::io::{ErrorKind, Read, Write};
    use std::net::{TcpListener, TcpStream};
    use std::time::Instant;

    const BOUND: Duration = Duration::from_secs(60);

    #[test]
    #[ignore = "needs root and network namespaces"]
    fn packets_are_delayed_limited_stalled_and_reset() {
        let (site, delayed) = (Site::enter().unwrap(), Conditions::of_ms(40));
        let (link, listener) = (site.link(delayed).unwrap(), TcpListener::bind((Site::ADDRESS, 0)).unwrap());
        let connect = || {
            let begun = Instant::now();
            let client = link.on_client(|| Ok(TcpStream::connect(listener.local_addr()?)?)).unwrap();
            assert!(begun.elapsed() >= delayed.round_trip, "the handshake is delayed");
            let ends = [client, listener.accept().unwrap().0];
            ends.iter().for_each(|end| end.set_read_timeout(Some(BOUND)).unwrap());
            ends
        };
        let ([client, server], [mut victim, _peer]) = (connect(), connect());
        let port = |stream: &TcpStream| stream.local_addr().unwrap().port();
        assert_eq!(link.peak_connections(|| Ok(())).unwrap().1, 2);
        link.reset(port(&victim)).unwrap();
        assert_eq!(victim.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
        assert_eq!(link.connections().unwrap(), [port(&client)].into());

        let transfer = |bytes: usize| {
            let (sent, mut received, begun) = (Random::new(1).bytes(bytes), vec![0; bytes], Instant::now());
            std::thread::scope(|scope| {
                scope.spawn(|| (&client).write_all(&sent).unwrap());
                (&server).read_exact(&mut received).unwrap();
            });
            assert!(sent == received);
            begun.elapsed()
        };
        // Slow start doubles a window of ten segments, so these 138 take at least four flights.
        assert!(transfer(200_000) >= 3 * delayed.round_trip);
        link.set(Conditions { rate: Some(1e6), loss_percent: 1.0, ..Conditions::default() }).unwrap();
        assert!(transfer(500_000) >= Duration::from_millis(500));
        let usage = link.take_usage().unwrap();
        assert!(usage.sent_bytes > 700_000 && usage.received_bytes < 100_000, "{usage:?}");

        link.set(Conditions::STALLED).unwrap();
        (&server).write_all(b"late").unwrap();
        client.set_read_timeout(Some(4 * delayed.round_trip)).unwrap();
        assert_eq!((&client).read(&mut [0]).unwrap_err().kind(), ErrorKind::WouldBlock);
        link.set(delayed).unwrap();
        client.set_read_timeout(Some(BOUND)).unwrap();
        (&client).read_exact(&mut [0; 4]).unwrap();
    }
}
