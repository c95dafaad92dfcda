//! Checks that an upload fits the quota before any of it is sent.
//!
//! The check errs towards sending, because the server enforces the quota anyway. It refuses only by a measurement that
//! began after the upload did. Concurrent uploads share measurements.

use super::requests::Requests;
use crate::error::{Result, bail};
use crate::remote::session::SessionError;
use crate::transfer::extents::{is_zero, next_data};
use kfs_client::reply::{Reserved, Statfs};
use proto::chunk::CHUNK_BYTES;
use proto::message::{Refusal, Resource, SessionOp, View};
use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::Instant;

const MEASUREMENT_LIFETIME: Duration = Duration::from_secs(5);
/// How long an upload waits for running ones, which may need less than they have claimed.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(5);
const CLAIM_POLL: Duration = Duration::from_millis(200);
/// Every server version grants the free quota divided by this number as a reservation's `extra`.
const EXTRA_PART: u64 = 16;

#[derive(Default)]
pub struct QuotaCheck {
    /// The bytes that running uploads have yet to write.
    claimed: AtomicU64,
    last: Mutex<Option<Measurement>>,
    /// Set once the server has refused a small file. Until then, such files are sent without a measurement.
    pub is_tight: AtomicBool,
}

/// One upload's part of [`QuotaCheck::claimed`].
pub struct Claim<'a> {
    quota: &'a QuotaCheck,
    bytes: u64,
}

#[derive(Clone, Copy)]
struct Measurement {
    began: Instant,
    free_bytes: u64,
    unclaimed_bytes: u64,
    /// The refusal that a write beyond `free_bytes` would get. `None` if the server was not asked.
    refusal: Option<Refusal>,
}

impl QuotaCheck {
    /// Claims quota for a file, of which an interrupted upload has `stored_bytes`. A stream claims nothing.
    pub async fn claim(&self, requests: &Requests, file: Option<&File>, mut stored_bytes: u64) -> Result<Claim<'_>> {
        let Some(file) = file.filter(|_| requests.client.quota().is_limited(Resource::Bytes)) else {
            return Ok(Claim { quota: self, bytes: 0 });
        };
        let (meta, started) = (file.metadata()?, Instant::now());
        let (mut bytes, mut is_counted) = (meta.len().min(meta.blocks() * 512).saturating_sub(stored_bytes), false);
        loop {
            let Measurement { free_bytes, refusal, .. } = match self.try_claim(requests, bytes).await? {
                Ok(claim) => return Ok(claim),
                Err(measurement) => measurement,
            };
            if !std::mem::replace(&mut is_counted, true) {
                stored_bytes = stored_bytes.saturating_add(requests.replaced_bytes().await?);
                let (file, limit) = (file.try_clone()?, free_bytes.saturating_add(stored_bytes));
                let counted = proto::task::offload(move || data_bytes(&file, limit)).await??;
                bytes = counted.saturating_sub(stored_bytes);
                if bytes == 0 {
                    return Ok(Claim { quota: self, bytes });
                }
            }
            if bytes > free_bytes || started.elapsed() >= CLAIM_TIMEOUT && bytes + self.claimed() > free_bytes {
                bail!(SessionError::Refused(refusal.unwrap_or(Refusal::QuotaExceeded)));
            }
            tokio::time::sleep(CLAIM_POLL).await;
        }
    }

    /// Checks a file without waiting for running uploads.
    pub async fn check_small(&self, requests: &Requests, bytes: u64) -> Result<(), SessionError> {
        if requests.client.quota().is_limited(Resource::Bytes)
            && let Err(Measurement { free_bytes, refusal: Some(refusal), .. }) = self.try_claim(requests, bytes).await?
            && bytes > free_bytes
            && (refusal == Refusal::NoSpace || bytes.saturating_sub(requests.replaced_bytes().await?) > free_bytes)
        {
            return Err(SessionError::Refused(refusal));
        }
        Ok(())
    }

    /// Returns a claim, or the measurement that shows too little free quota.
    async fn try_claim(&self, requests: &Requests, bytes: u64) -> Result<Result<Claim<'_>, Measurement>, SessionError> {
        let arrived = Instant::now();
        let mut last = self.last.lock().await;
        let decides = |known: &Measurement| match bytes <= known.unclaimed_bytes {
            true => arrived < known.began + MEASUREMENT_LIFETIME,
            false => arrived <= known.began && known.refusal.is_some(),
        };
        let known = match last.filter(decides) {
            Some(known) => known,
            None => Box::pin(self.measure(requests, bytes)).await?,
        };
        let known = last.insert(known);
        let Some(left) = known.unclaimed_bytes.checked_sub(bytes) else { return Ok(Err(*known)) };
        known.unclaimed_bytes = left;
        self.claimed.fetch_add(bytes, Ordering::Relaxed);
        Ok(Ok(Claim { quota: self, bytes }))
    }

    async fn measure(&self, requests: &Requests, needed_bytes: u64) -> Result<Measurement, SessionError> {
        let began = Instant::now();
        requests.client.quota().free_unused();
        let Statfs { bytes_total, bytes_used, .. } = requests.view(View::Statfs).await?;
        let (mut free_bytes, mut refusal, claimed) = (bytes_total.saturating_sub(bytes_used), None, self.claimed());
        if needed_bytes + claimed > free_bytes {
            // `Statfs` also reflects the server's disk, where expiring history can still free space.
            (free_bytes, refusal) = match free_quota(requests).await {
                Err(SessionError::Refused(refusal)) => (0, Some(refusal)),
                quota => (free_bytes.max(quota?), Some(Refusal::QuotaExceeded)),
            };
        }
        Ok(Measurement { began, free_bytes, unclaimed_bytes: free_bytes.saturating_sub(claimed), refusal })
    }

    pub fn claimed(&self) -> u64 {
        self.claimed.load(Ordering::Relaxed)
    }
}

impl Claim<'_> {
    /// Reduces the claim. Call this before the request that writes the bytes, so that no measurement counts them twice.
    pub fn spend(&mut self, bytes: u64) {
        let bytes = bytes.min(self.bytes);
        self.bytes -= bytes;
        self.quota.claimed.fetch_sub(bytes, Ordering::Relaxed);
    }
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        self.spend(u64::MAX);
    }
}

/// Learns the free quota from a reservation that it returns at once. A full server refuses with `NoSpace`.
async fn free_quota(requests: &Requests) -> Result<u64, SessionError> {
    let client = &requests.client;
    let [granted, returned] = [(1, u64::MAX), (0, 0)].map(|(need, extra)| {
        let reserve = SessionOp::Reserve { of: Resource::Bytes, keep: 0, need, extra, part: false };
        client.requests().submit(reserve)
    });
    let (granted, _) = client.requests().wait(async { tokio::join!(granted, returned) }, &client.patience()).await?;
    let Reserved { amount, .. } = granted?.typed()?.outcome;
    Ok(amount.saturating_sub(1).saturating_mul(EXTRA_PART))
}

/// The bytes that an upload would store, which excludes blocks of zeros. Counting stops above `limit`.
fn data_bytes(mut file: &File, limit: u64) -> io::Result<u64> {
    // The upload reads on from this position.
    let position = file.stream_position()?;
    let (mut block, mut offset, mut bytes) = (vec![0; CHUNK_BYTES], 0, 0);
    while bytes <= limit
        && let Some(start) = next_data(file, offset).map(|data| offset.max(data - data % CHUNK_BYTES as u64))
        && let len @ 1.. = file.read_at(&mut block, start)?
    {
        offset = start + len as u64;
        bytes += if is_zero(&block[..len]) { 0 } else { len as u64 };
    }
    file.seek(SeekFrom::Start(position))?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counting_skips_holes_and_keeps_the_position() {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all_at(b"data", (1 << 40) + 9000).unwrap();
        file.seek(SeekFrom::Start(7)).unwrap();
        assert_eq!((data_bytes(&file, u64::MAX).unwrap(), file.stream_position().unwrap()), (9004, 7));
    }
}
