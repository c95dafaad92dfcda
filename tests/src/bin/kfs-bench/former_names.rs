//! Measures another user's requests while a past directory with very many former names is listed.

use crate::growth::create;
use crate::{at_least, executable};
use anyhow::{Result, ensure};
use futures_util::{StreamExt, TryStreamExt, stream};
use harness::Cluster;
use harness::quantile::quantile;
use kfs_client::Client;
use proto::Name;
use proto::message::{Extension, FileKind, HistoryRequest, Op, RenameHow, Upload, View, When};
use std::time::{Duration, Instant};

/// Renaming these files again and again makes the former names.
const FILES: usize = 2000;
const IN_FLIGHT: usize = 1000;

#[derive(clap::Args)]
pub struct FormerNamesArgs {
    /// Former names in the directory.
    #[arg(long, default_value_t = 1_000_000, value_parser = at_least(FILES))]
    names: usize,
}

pub fn measure(args: &FormerNamesArgs) -> Result<()> {
    // SAFETY: no other thread has been started.
    unsafe { std::env::set_var("KFS_TEST_BROKER", "kafka") };
    let (cluster, runtime) =
        (Cluster::start_with(&executable()?, harness::broker::Broker::shared)?, tokio::runtime::Runtime::new()?);
    cluster.user_add("lister")?;
    cluster.user_add("other")?;
    cluster.kfs("lister", &["mkdir", "only"]).finish()?;
    cluster.kfs("lister", &["snapshot", "create", "early"]).finish()?;
    runtime.block_on(async { make_names(cluster.client("lister").await?, args.names / FILES).await })?;

    let (other, start) = (runtime.block_on(cluster.client("other"))?, Instant::now());
    runtime.block_on(print_latency(&other, "idle", || start.elapsed() > Duration::from_secs(5)))?;
    std::thread::scope(|scope| {
        let start = Instant::now();
        let listing = scope.spawn(|| cluster.kfs("lister", &["ls", "--at", "early", "/"]).finish());
        runtime.block_on(print_latency(&other, "during the listing", || listing.is_finished()))?;
        println!("listing past {} former names: {:.1} s", args.names, start.elapsed().as_secs_f64());
        ensure!(listing.join().expect("the listing does not panic")?.text() == "only\n", "the listing is wrong");
        Ok(())
    })
}

async fn make_names(client: Client, rounds: usize) -> Result<()> {
    let (dir, client) = (client.root(), &client);
    let creations =
        stream::iter(0..FILES).map(|file| async move { create(client, dir, &file.to_string(), FileKind::File).await });
    creations.buffered(IN_FLIGHT).try_collect::<Vec<_>>().await?;
    for round in 0..rounds {
        // History keeps only the names that a mark shows.
        client.requests().call(Extension::History(HistoryRequest::Resolve(When::Now)), &client.patience()).await?;
        let rename = |number: usize| async move {
            let [from, to] = [number, number + FILES].map(|number| Name::new(number.to_string().as_bytes()));
            let rename = Upload::Rename { from_dir: dir, from: from?, to_dir: dir, to: to?, how: RenameHow::Replace };
            client.requests().call(Op::Upload(rename), &client.patience()).await?;
            anyhow::Ok(())
        };
        stream::iter(round * FILES..(round + 1) * FILES).map(rename).buffered(IN_FLIGHT).try_collect::<()>().await?;
    }
    client.clone().close().await;
    Ok(())
}

async fn print_latency(client: &Client, label: &str, is_done: impl Fn() -> bool) -> Result<()> {
    let mut times_ms = Vec::new();
    while !is_done() {
        let start = Instant::now();
        client.requests().call(View::Getattr { ino: client.root() }, &client.patience()).await?;
        times_ms.push(start.elapsed().as_secs_f64() * 1000.0);
    }
    let [median, longest] = [0.5, 1.0].map(|share| quantile(times_ms.iter().copied(), share).unwrap_or(f64::NAN));
    println!("another user's getattr, {label}: median {median:.0} ms, longest {longest:.0} ms");
    Ok(())
}
