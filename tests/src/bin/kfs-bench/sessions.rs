//! Measures fairness and total throughput of many sessions against one. Every session keeps the same number of requests
//! in flight.

use super::growth::create;
use super::{WARM_UP, at_least, executable, median};
use anyhow::Result;
use harness::Cluster;
use harness::broker::Broker;
use kfs_client::Client;
use proto::message::{FileKind, Op, View};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

#[derive(clap::Args)]
pub struct SessionsArgs {
    /// Sessions that share a server.
    #[arg(long, default_value_t = 100, value_parser = at_least(2))]
    sessions: usize,
    /// Requests that each has under way.
    #[arg(long, default_value_t = 64, value_parser = at_least(1))]
    at_once: usize,
    /// Rounds; medians are printed.
    #[arg(long, default_value_t = 3, value_parser = at_least(1))]
    rounds: usize,
}

const USER: &str = "bench";
/// The unmeasured ramp-up, and the measured period after it.
const RAMP_UP: Duration = Duration::from_secs(3);
const MEASURE_FOR: Duration = Duration::from_secs(10);

pub fn measure(args: &SessionsArgs) -> Result<()> {
    let cluster = Cluster::start_with(&executable()?, Broker::own_kafka)?;
    cluster.user_add(USER)?;
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    runtime.block_on(async {
        let warm = Instant::now();
        for number in 1.. {
            request_rates(&cluster, 1, args.at_once, Workload::Getattr, args.rounds + number).await?;
            if warm.elapsed() >= WARM_UP {
                break;
            }
        }
        for workload in [Workload::Getattr, Workload::Create] {
            let mut rounds: Vec<Round> = Vec::new();
            for round in 1..=args.rounds {
                let alone = request_rates(&cluster, 1, args.at_once, workload, round).await?[0];
                let mut each = request_rates(&cluster, args.sessions, args.at_once, workload, round).await?;
                each.sort_by(f64::total_cmp);
                rounds.push((alone, each));
            }
            let of = |pick: &dyn Fn(&Round) -> f64| median(rounds.iter().map(pick));
            let all = |each: &[f64]| each.iter().sum::<f64>();
            let share = |each: &[f64], at: usize| each[at] * each.len() as f64 / all(each);
            println!(
                "{workload:?}: one session {:.0}/s, {} sessions {:.0}/s, {:.2}x (goal >= 0.8x). Of an even share the least has {:.2}, \
                 the one in the middle {:.2}, the most {:.2}",
                of(&|round| round.0),
                args.sessions,
                of(&|round| all(&round.1)),
                of(&|round| all(&round.1) / round.0),
                of(&|round| share(&round.1, 0)),
                of(&|round| share(&round.1, args.sessions / 2)),
                of(&|round| share(&round.1, args.sessions - 1)),
            );
        }
        Ok(())
    })
}

/// The request rate of a single session, and the rates of many concurrent sessions in ascending order.
type Round = (f64, Vec<f64>);

#[derive(Clone, Copy, Debug)]
enum Workload {
    Getattr,
    Create,
}

/// Runs `sessions` sessions concurrently, and returns each one's requests per second.
async fn request_rates(
    cluster: &Cluster,
    sessions: usize,
    at_once: usize,
    workload: Workload,
    round: usize,
) -> Result<Vec<f64>> {
    let mut clients: Vec<(Client, _)> = Vec::new();
    for number in 0..sessions {
        let client = cluster.client(USER).await?;
        let name = format!("{workload:?}-{sessions}-{round}-{number}");
        let dir = create(&client, client.root(), &name, FileKind::Dir).await?;
        clients.push((client, dir));
    }
    let from = Instant::now() + RAMP_UP;
    let until = from + MEASURE_FOR;
    let mut tasks = JoinSet::new();
    for (number, (client, dir)) in clients.iter().enumerate() {
        for worker in 0..at_once {
            let (client, dir) = (client.clone(), *dir);
            tasks.spawn(async move {
                let (mut counted, mut sent) = (0, 0);
                loop {
                    match workload {
                        Workload::Create => {
                            create(&client, dir, &format!("file{worker}-{sent}"), FileKind::File).await?;
                        }
                        Workload::Getattr => {
                            let op = Op::View(View::Getattr { ino: dir });
                            client.requests().call(op, &client.patience()).await?;
                        }
                    }
                    sent += 1;
                    let now = Instant::now();
                    if now >= until {
                        return anyhow::Ok((number, counted));
                    }
                    counted += u32::from(now >= from);
                }
            });
        }
    }
    let mut each = vec![0.0; sessions];
    while let Some(done) = tasks.join_next().await {
        let (number, counted) = done??;
        each[number] += f64::from(counted) / MEASURE_FOR.as_secs_f64();
    }
    for (client, _) in clients {
        client.close().await;
    }
    Ok(each)
}
