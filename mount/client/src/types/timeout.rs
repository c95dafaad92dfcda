//! Timeouts and interrupts for the waits of one operation.

use super::CallError;
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// Makes a future that resolves when the caller is interrupted, one for each wait.
pub type Interrupt = Arc<dyn Fn() -> Pin<Box<dyn Future<Output = ()> + Send>> + Send + Sync>;

/// Limits all the waits of one operation together. The timeout measures silence: it restarts whenever the awaited work,
/// or work ahead of it, makes progress.
#[derive(Default)]
pub struct WaitLimit {
    started: Option<Instant>,
    /// When the timeout last restarted, counted from `started`.
    renewed_ms: AtomicU64,
    /// `None` waits for ever.
    pub timeout: Option<Duration>,
    pub interrupted: Option<Interrupt>,
    /// True while the server refuses this client's login, which makes waiting pointless.
    login_refused: Option<Arc<watch::Sender<bool>>>,
}

/// How often per timeout a wait checks for progress.
const PROGRESS_CHECKS: u32 = 8;

impl Clone for WaitLimit {
    fn clone(&self) -> WaitLimit {
        WaitLimit {
            started: self.started,
            renewed_ms: AtomicU64::new(self.renewed_ms.load(Ordering::Relaxed)),
            timeout: self.timeout,
            interrupted: self.interrupted.clone(),
            login_refused: self.login_refused.clone(),
        }
    }
}

impl WaitLimit {
    /// Waits until `timeout` from now, in all waits together.
    pub fn within(timeout: Duration) -> WaitLimit {
        WaitLimit { started: Some(Instant::now()), timeout: Some(timeout), ..WaitLimit::default() }
    }

    pub fn for_ever() -> WaitLimit {
        WaitLimit::default()
    }

    /// Also ends a wait when the future of `interrupt` resolves.
    pub fn or(self, interrupt: Interrupt) -> WaitLimit {
        WaitLimit { interrupted: Some(interrupt), ..self }
    }

    /// Also ends a wait while `login_refused` is true.
    pub fn unless(self, login_refused: Arc<watch::Sender<bool>>) -> WaitLimit {
        WaitLimit { login_refused: Some(login_refused), ..self }
    }

    /// Replaces the timeout with `timeout` from now.
    pub fn at_most(self, timeout: Duration) -> WaitLimit {
        WaitLimit { interrupted: self.interrupted, login_refused: self.login_refused, ..WaitLimit::within(timeout) }
    }

    /// Sets a timeout from now, if there is none.
    pub fn bounded(self, timeout: Duration) -> WaitLimit {
        if self.timeout.is_some() { self } else { self.at_most(timeout) }
    }

    /// Removes the timeout. An interrupt or a refused login still ends a wait.
    pub fn without_timeout(self) -> WaitLimit {
        WaitLimit { interrupted: self.interrupted, login_refused: self.login_refused, ..WaitLimit::for_ever() }
    }

    /// Waits for `work` within this limit.
    pub async fn wait<T>(&self, work: impl Future<Output = T>) -> Result<T, CallError> {
        // A constant counter never restarts the timeout.
        self.wait_while(work, || 0).await
    }

    /// [`WaitLimit::wait_while`] for a transfer. The timeout also restarts before the wait, and after it has succeeded.
    pub async fn wait_for_content<T>(
        &self,
        work: impl Future<Output = T>,
        progress: impl Fn() -> u64,
    ) -> Result<T, CallError> {
        self.renew();
        let done = self.wait_while(work, progress).await;
        if done.is_ok() {
            self.renew();
        }
        done
    }

    /// Waits for `work`, and restarts the timeout whenever `progress` rises.
    pub async fn wait_while<T>(
        &self,
        work: impl Future<Output = T>,
        progress: impl Fn() -> u64,
    ) -> Result<T, CallError> {
        // These futures are lazy, so work that is ready needs neither a timer nor an interrupt watch.
        let interrupted = async {
            match &self.interrupted {
                Some(interrupt) => interrupt().await,
                None => std::future::pending().await,
            }
        };
        let login_refused = async {
            match &self.login_refused {
                // This cannot fail, because `self` holds the sender.
                Some(login_refused) => drop(login_refused.subscribe().wait_for(|is_refused| *is_refused).await),
                None => std::future::pending().await,
            }
        };
        let timed_out = async {
            let (Some(timeout), Some(started)) = (self.timeout, self.started) else {
                return std::future::pending().await;
            };
            let mut before = progress();
            loop {
                let due = started + Duration::from_millis(self.renewed_ms.load(Ordering::Relaxed)) + timeout;
                // Checking early restarts the timeout near the time of the progress, instead of a whole timeout later.
                tokio::time::sleep_until(due.min(Instant::now() + timeout / PROGRESS_CHECKS)).await;
                let now = progress();
                if now != before {
                    before = now;
                    self.renew();
                } else if Instant::now() >= due {
                    return timeout;
                }
            }
        };
        tokio::select! {
            biased;
            done = work => Ok(done),
            () = interrupted => Err(CallError::Interrupted),
            () = login_refused => Err(CallError::ShutOut),
            waited = timed_out => Err(CallError::TimedOut { waited }),
        }
    }

    /// Restarts the timeout.
    pub fn renew(&self) {
        if let Some(started) = self.started {
            self.renewed_ms.store(started.elapsed().as_millis() as u64, Ordering::Relaxed);
        }
    }
}

impl fmt::Debug for WaitLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Patience").field("timeout", &self.timeout).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    async fn waited<T>(work: impl Future<Output = T>) -> (T, u64) {
        let begun = Instant::now();
        (work.await, begun.elapsed().as_secs())
    }

    #[tokio::test(start_paused = true)]
    async fn all_waits_of_one_operation_share_the_time() {
        let wait_limit = WaitLimit::within(10 * SECOND);
        assert!(wait_limit.wait(tokio::time::sleep(8 * SECOND)).await.is_ok());
        let (ended, secs) = waited(wait_limit.wait(tokio::time::sleep(8 * SECOND))).await;
        assert!(matches!(ended, Err(CallError::TimedOut { .. })) && secs == 2, "{secs}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_refused_login_ends_every_wait() {
        let login_refused = Arc::new(watch::Sender::new(false));
        let wait_limit = WaitLimit::for_ever().unless(login_refused.clone());
        assert!(wait_limit.wait(tokio::time::sleep(SECOND)).await.is_ok());
        let later = async {
            tokio::time::sleep(2 * SECOND).await;
            login_refused.send_replace(true);
        };
        let (ended, ()) = tokio::join!(wait_limit.wait(std::future::pending::<()>()), later);
        assert!(matches!(ended, Err(CallError::ShutOut)));
        assert!(wait_limit.wait(async {}).await.is_ok(), "finished work needs no server");
        assert!(matches!(wait_limit.wait(tokio::time::sleep(SECOND)).await, Err(CallError::ShutOut)));
    }

    #[tokio::test(start_paused = true)]
    async fn slow_progress_extends_the_timeout_and_silence_does_not() {
        let begun = Instant::now();
        // Progress every 7 s, for two minutes.
        let progress = || begun.elapsed().as_secs().min(120) / 7;
        let wait_limit = WaitLimit::within(10 * SECOND);
        let (done, secs) = waited(wait_limit.wait_for_content(tokio::time::sleep(100 * SECOND), progress)).await;
        assert!(done.is_ok() && secs == 100, "{secs}");
        // The next wait has the full timeout.
        assert!(wait_limit.wait(tokio::time::sleep(9 * SECOND)).await.is_ok());
        let (ended, secs) = waited(wait_limit.wait_for_content(std::future::pending::<()>(), progress)).await;
        assert!(matches!(ended, Err(CallError::TimedOut { .. })), "nothing moves any more");
        assert!((11..=30).contains(&secs), "{secs}");
    }

    #[tokio::test(start_paused = true)]
    async fn early_progress_does_not_double_the_timeout() {
        let begun = Instant::now();
        let progress = || begun.elapsed().as_millis().min(5) as u64;
        let wait_limit = WaitLimit::within(10 * SECOND);
        let (ended, secs) = waited(wait_limit.wait_while(std::future::pending::<()>(), progress)).await;
        assert!(matches!(ended, Err(CallError::TimedOut { .. })) && (10..=12).contains(&secs), "{secs}");
    }
}
