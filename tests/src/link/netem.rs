//! A link made of a veth pair and the kernel's network emulator.

use super::namespace::Namespace;
use super::{Conditions, MAX_QUEUE_DELAY, MTU};
use anyhow::Result;

/// The packets in flight on a link without a rate limit.
const MAX_PACKETS: usize = 100_000;

pub fn is_available(namespace: &Namespace) -> bool {
    namespace.sh("tc qdisc add dev lo root netem; tc qdisc delete dev lo root").is_ok()
}

pub fn join(one: &Namespace, other: &Namespace, device: &str) -> Result<()> {
    // ARP would add round trips. Without it, a device sends to its own hardware address, so both ends have the same.
    const ADDRESS: &str = "address 02:00:00:00:00:01";
    one.sh(&format!("ip link add {device} {ADDRESS} type veth peer name {device} {ADDRESS} netns {}", other.path()))?;
    [one, other].iter().try_for_each(|namespace| namespace.sh(&format!("ip link set {device} arp off")))
}

/// Applies the conditions to the packets that leave this namespace.
pub fn set(namespace: &Namespace, device: &str, conditions: Conditions) -> Result<()> {
    let (Conditions { rate, loss_percent, .. }, delay) = (conditions, conditions.round_trip / 2);
    // The limit counts batches, including those that only wait for their delay.
    let held_bytes = rate.map(|rate| (rate * (delay + MAX_QUEUE_DELAY).as_secs_f64()) as usize);
    let limit = held_bytes.map_or(MAX_PACKETS, |bytes| bytes.div_ceil(MTU * conditions.batch_segments()));
    // An omitted rate would keep the previous one.
    let (delay_us, bits) = (delay.as_micros(), rate.map_or(1e12, |rate| 8.0 * rate));
    namespace.sh(&format!(
        "tc qdisc replace dev {device} root netem limit {limit} delay {delay_us}us loss {loss_percent}% rate {bits:.0}bit"
    ))
}
