//! Chunk uploads and downloads. Chunks need no order, so they bypass the ordered requests.

mod download;
mod loss;
mod queue;
mod subscription;
mod throttle;
mod upload;
mod window;

pub use download::{Download, Downloader};
pub use queue::{Reader, Wanted};
pub use subscription::{Demand, Subscription};
pub use throttle::{Bandwidth, Throttle};
pub use upload::{UPLOADS_MOST, Uploader};
