//! Prometheus metrics of one process. Nothing is measured until an [`Endpoint`] serves them.
//!
//! Events go to static [`Counter`]s and [`Latency`]s. Current values come from a [`Source`] at each scrape.
//! Label values are static text, enum variants or validated user names, never users' own text.

mod endpoint;

pub use endpoint::{Endpoint, parse_address};

use prometheus::core::Collector;
use prometheus::{GaugeVec, HistogramOpts, HistogramTimer, HistogramVec, IntCounterVec, Opts, Registry, TextEncoder};
use std::fmt::Debug;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

const BUCKET_SECONDS: [f64; 12] = [0.0001, 0.0003, 0.001, 0.003, 0.01, 0.03, 0.1, 0.3, 1.0, 3.0, 10.0, 30.0];
const WELL_FORMED: &str = "metric names are valid and unique";

/// Set once an endpoint serves.
static EVENTS: OnceLock<Registry> = OnceLock::new();

/// Supplies current values. Its methods may block briefly.
pub trait Source: Send + Sync + 'static {
    fn collect(&self, scrape: &Scrape);

    /// The text for `/health`, or `None` if the program has no such page.
    fn health(&self) -> Option<Result<&'static str, &'static str>> {
        None
    }

    /// Further lines for `/health`.
    fn health_warnings(&self) -> Vec<String> {
        Vec::new()
    }
}

/// A metric with one label, registered on first use.
pub struct Family<T> {
    name: &'static str,
    label: &'static str,
    help: &'static str,
    series: OnceLock<T>,
}

pub type Counter = Family<IntCounterVec>;
pub type Latency = Family<HistogramVec>;
/// Records its lifetime when dropped.
pub type Timer = Option<HistogramTimer>;

impl<T: Collector + Clone + 'static> Family<T> {
    pub const fn new(name: &'static str, label: &'static str, help: &'static str) -> Family<T> {
        Family { name, label, help, series: OnceLock::new() }
    }

    fn series(&self, create: impl FnOnce(Opts, &[&str]) -> prometheus::Result<T>) -> Option<&T> {
        let events = EVENTS.get()?;
        Some(self.series.get_or_init(|| register(events, create(Opts::new(self.name, self.help), &[self.label]))))
    }
}

impl Counter {
    /// Adding 0 creates the series, so that Prometheus sees its first increase.
    pub fn add(&self, label: &'static str, count: u64) {
        if let Some(series) = self.series(IntCounterVec::new) {
            series.with_label_values(&[label]).inc_by(count);
        }
    }

    /// Counts one event under the name of an enum variant that has no fields.
    pub fn add_variant(&self, variant: impl Copy + Debug + 'static) {
        if let Some(series) = self.series(IntCounterVec::new) {
            series.with_label_values(&[format!("{variant:?}")]).inc();
        }
    }
}

impl Latency {
    #[must_use]
    pub fn start(&self, label: &'static str) -> Timer {
        let series = self.series(|opts, labels| {
            HistogramVec::new(HistogramOpts::from(opts).buckets(BUCKET_SECONDS.into()), labels)
        })?;
        Some(series.with_label_values(&[label]).start_timer())
    }
}

/// The current values of one scrape. A value that is unknown is left out.
pub struct Scrape(Registry);

impl Scrape {
    pub fn gauge(&self, name: &str, help: &str, value: f64) {
        register(&self.0, prometheus::Gauge::new(name, help)).set(value);
    }

    pub fn flag(&self, name: &str, help: &str, value: bool) {
        self.gauge(name, help, value.into());
    }

    pub fn gauges<'a>(&self, name: &str, label: &str, help: &str, values: impl IntoIterator<Item = (&'a str, f64)>) {
        self.table(name, [label], help, values.into_iter().map(|(label, value)| ([label], value)));
    }

    /// A gauge with several labels.
    pub fn table<T: AsRef<str> + Debug, const N: usize>(
        &self,
        name: &str,
        labels: [&str; N],
        help: &str,
        rows: impl IntoIterator<Item = ([T; N], f64)>,
    ) {
        let series = register(&self.0, GaugeVec::new(Opts::new(name, help), &labels));
        rows.into_iter().for_each(|(labels, value)| series.with_label_values(&labels).set(value));
    }

    /// Reports a counter whose value the caller maintains.
    pub fn counter(&self, name: &str, help: &str, count: u64) {
        register(&self.0, prometheus::IntCounter::new(name, help)).inc_by(count);
    }

    /// The space on the disk where the program keeps its data.
    pub fn disk(&self, path: &Path) {
        self.disks(&[("", path.to_owned())]);
    }

    /// The space on several disks, each with the value of its label `disk`.
    pub fn disks(&self, disks: &[(&'static str, PathBuf)]) {
        let disks =
            Vec::from_iter(disks.iter().filter_map(|(name, path)| Some((*name, rustix::fs::statvfs(path).ok()?))));
        let bytes = |blocks: fn(&rustix::fs::StatVfs) -> u64| {
            disks.iter().map(move |(name, disk)| (*name, blocks(disk) as f64 * disk.f_frsize as f64))
        };
        self.gauges("kfs_disk_available_bytes", "disk", "Free space on the local disk.", bytes(|disk| disk.f_bavail));
        self.gauges("kfs_disk_size_bytes", "disk", "Size of the local disk.", bytes(|disk| disk.f_blocks));
    }
}

fn register<T: Collector + Clone + 'static>(registry: &Registry, created: prometheus::Result<T>) -> T {
    let collector = created.expect(WELL_FORMED);
    registry.register(Box::new(collector.clone())).expect(WELL_FORMED);
    collector
}

fn render(source: &dyn Source) -> String {
    let scrape = Scrape(Registry::new());
    source.collect(&scrape);
    let mut families = Vec::from_iter(EVENTS.get().into_iter().chain([&scrape.0]).flat_map(Registry::gather));
    // Prometheus ignores an empty label, but a script that reads the page would not.
    for metric in families.iter_mut().flat_map(|family| family.mut_metric()) {
        let labels = metric.take_label().into_iter().filter(|label| !label.value().is_empty()).collect();
        metric.set_label(labels);
    }
    TextEncoder::new().encode_to_string(&families).expect(WELL_FORMED)
}
