//! Counts the chunks that a cluster's clients have transferred, from the offsets of its topics.

use crate::Cluster;
use anyhow::Result;
use kfs_kafka::{KafkaLog, KafkaSettings};
use proto::log::{Log, Topic};

/// Counts records. A full chunk that does not compress takes one.
pub struct Traffic(KafkaLog);

#[derive(Clone, Copy, Debug)]
pub enum Direction {
    Up,
    Down,
}

impl Traffic {
    pub fn of(cluster: &Cluster) -> Result<Traffic> {
        Ok(Traffic(KafkaLog::connect(KafkaSettings::new(cluster.broker.bootstrap(), cluster.prefix()))?))
    }

    pub fn chunks(&self, direction: Direction) -> Result<u64> {
        let topic = match direction {
            Direction::Up => Topic::Chunks,
            Direction::Down => Topic::Bulk,
        };
        (0..topic.partitions()).map(|partition| Ok(self.0.bounds(topic, partition)?.1)).sum()
    }
}
