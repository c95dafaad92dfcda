//! The metrics of server, mount and sync, the health page, and the packaged alert rules.

use crate::executable;
use harness::broker::Broker;
use harness::cluster::READY_BOUND;
use harness::tree::Random;
use harness::{Cluster, Mount, Process, run, sh};
use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;

const USER: &str = "private-user";
const FILE: &str = "private-file";
const RULES: &str = include_str!("../../../packaging/kfs-alerts.yml");
const DASHBOARD: &str = include_str!("../../../packaging/kfs-dashboard.json");

/// A loopback HTTP port.
#[derive(Clone, Copy)]
pub(crate) struct Port(pub u16);

impl Port {
    /// The status and the body.
    fn get(self, path: &str) -> Option<(u16, String)> {
        let (mut stream, mut response) = (TcpStream::connect(("127.0.0.1", self.0)).ok()?, String::new());
        stream.set_read_timeout(Some(READY_BOUND)).unwrap();
        stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).ok()?;
        stream.read_to_string(&mut response).ok()?;
        let (head, body) = response.split_once("\r\n\r\n")?;
        Some((head.split(' ').nth(1)?.parse().ok()?, body.to_owned()))
    }

    pub fn wait_for_page(self, path: &str, what: &str, accept: impl Fn(u16, &str) -> bool) {
        let found = run::wait_for(what, READY_BOUND, || self.get(path).filter(|(status, body)| accept(*status, body)));
        assert!(found.is_ok(), "no {what} in {:?}", self.get(path));
    }

    fn wait_for(self, series: &str, accept: impl Fn(f64) -> bool) {
        let value = |line: &str| line.strip_prefix(series)?.trim().parse().ok();
        self.wait_for_page("/metrics", series, |_, body| body.lines().find_map(value).is_some_and(&accept));
    }
}

/// A server, a mount and a synced folder, in which one file has gone from the folder to the mount.
struct Site {
    /// The metrics ports of the server, the mount and sync.
    ports: [Port; 3],
    _sync: Process,
    mount: Mount,
    cluster: Cluster,
}

impl Site {
    fn start() -> Site {
        let ports = [(); 3].map(|()| Port(run::free_port()));
        let mut cluster = Cluster::bare(&executable(), Broker::shared).unwrap();
        let mut config = fs::File::options().append(true).open(cluster.dir().join("config.toml")).unwrap();
        writeln!(config, "[server]\nmetrics = {}", ports[0].0).unwrap();
        cluster.init_and_start().unwrap();
        cluster.user_add(USER).unwrap();

        let (folder, content) = (cluster.dir().join("folder"), Random::new(1).bytes(2 << 20));
        fs::create_dir(&folder).unwrap();
        fs::write(folder.join(FILE), &content).unwrap();
        let mut sync = cluster.kfs(USER, &["sync", "--init", "/s", "--metrics", &ports[2].0.to_string()]).arg(folder);
        let _sync = Process::start("sync", &mut sync.command, &cluster.dir().join("sync.log")).unwrap();
        ports[2].wait_for(r#"kfs_sync_paths{state="synced"}"#, |paths| paths == 1.0);
        let mount = cluster.mount_with(USER, &format!("metrics=127.0.0.1:{}", ports[1].0)).unwrap();
        assert!(fs::read(mount.join("s").join(FILE)).unwrap() == content);
        Site { ports, _sync, mount, cluster }
    }

    fn pages(&self) -> [String; 3] {
        self.ports.map(|port| port.get("/metrics").unwrap().1)
    }
}

fn listening_sockets(pid: u32) -> usize {
    const LISTEN: &str = "0A";
    let fds = fs::read_dir(format!("/proc/{pid}/fd")).unwrap();
    let open = Vec::from_iter(fds.filter_map(|fd| fs::read_link(fd.ok()?.path()).ok()));
    let table =
        ["tcp", "tcp6"].map(|name| fs::read_to_string(format!("/proc/net/{name}")).unwrap_or_default()).concat();
    let rows = table.lines().map(|line| Vec::from_iter(line.split_whitespace()));
    rows.filter(|row| row[3] == LISTEN && open.contains(&format!("socket:[{}]", row[9]).into())).count()
}

#[test]
fn metrics_follow_the_work_and_contain_no_file_names() {
    crate::in_own_process(|| {
        let mut site = Site::start();
        let [server, mount, sync] = site.ports;
        sh(site.mount.path(), "dd if=\"s/$1\" of=/dev/null bs=4k count=2 iflag=direct", &[FILE.as_ref()]).unwrap();
        fs::remove_dir(site.mount.join("s")).unwrap_err();
        let backup_age = r#"kfs_server_backup_age_seconds{kind="directory"}"#;
        server.wait_for(backup_age, f64::is_infinite);
        site.cluster.server_command(&["backup"]).arg(site.cluster.dir().join("backup")).finish().unwrap();
        server.wait_for(backup_age, |seconds| seconds < 600.0);
        for (port, series) in [
            (server, r#"kfs_server_replies_total{result="Ok"}"#),
            (server, r#"kfs_server_work_seconds_count{kind="download"}"#),
            (server, "kfs_server_sessions"),
            (server, "kfs_disk_available_bytes"),
            (server, "kfs_server_files"),
            (server, r#"kfs_server_stored_bytes{kind="files"}"#),
            (server, r#"kfs_server_user_stored_bytes{user="private-user"}"#),
            (server, r#"kfs_server_user_quota_ratio{user="private-user"}"#),
            (server, r#"kfs_server_traffic_bytes_total{direction="up"}"#),
            (server, r#"kfs_server_traffic_bytes_total{direction="down"}"#),
            (mount, r#"kfs_mount_call_seconds_count{op="read"}"#),
            (mount, r#"kfs_mount_errors_total{errno="other"}"#),
            (mount, r#"kfs_mount_cache_reads_total{result="hit"}"#),
            (mount, "kfs_disk_available_bytes"),
            (sync, r#"kfs_client_request_seconds_sum{kind="change"}"#),
            (sync, "kfs_client_online"),
        ] {
            port.wait_for(series, |value| value > 0.0);
        }
        let [of_server, of_clients @ ..] = site.pages();
        assert!(!of_server.contains(FILE) && !of_clients.concat().contains("private"));
        assert_eq!(server.get(&"/long".repeat(20_000)).filter(|(status, _)| *status < 400), None);
        assert_eq!(server.get("/health"), Some((200, "active\n".to_owned())));
        assert_eq!(mount.get("/health").unwrap().0, 404);

        let dir = site.cluster.mountpoint().unwrap();
        let error = site.cluster.mount_command(USER, &format!("metrics={}", server.0), &dir).refused(1).unwrap();
        assert!(error.contains("cannot serve metrics") && !harness::cluster::is_mounted(&dir), "{error}");
        let plain = site.cluster.mount(USER).unwrap();
        assert_eq!([site.mount.pid(), plain.pid()].map(listening_sockets), [1, 0]);
        plain.unmount().unwrap();

        let mut file = fs::File::create(site.mount.join("unsent")).unwrap();
        file.write_all(b"first").and_then(|()| file.sync_all()).unwrap();
        site.cluster.server().signal(libc::SIGSTOP);
        // The kernel splits a write at a page of the buffer that is not resident, as a constant's may be.
        file.write_all(&[1].repeat(1000)).unwrap();
        mount.wait_for("kfs_client_unsent_bytes", |bytes| bytes >= 1000.0);
        site.cluster.server().signal(libc::SIGCONT);
        file.sync_all().unwrap();
        mount.wait_for("kfs_client_unsent_bytes", |bytes| bytes == 0.0);
        mount.wait_for(r#"kfs_mount_call_seconds_count{op="write"}"#, |calls| calls == 2.0);
    });
}

#[test]
fn the_health_page_reports_a_kafka_outage() {
    crate::in_own_process(|| {
        let mut cluster = Cluster::start_with(&executable(), Broker::embedded).unwrap();
        assert_eq!(listening_sockets(cluster.server().pid()), 0);
        cluster.stop_server().unwrap();
        let port = Port(run::free_port());
        let mut run = cluster.server_command(&["run", "--timeout", "5s", "--metrics", &port.0.to_string()]);
        let _server = Process::start("kfs-server", &mut run.command, &cluster.dir().join("health.log")).unwrap();
        port.wait_for_page("/health", "success", |status, _| status == 200);
        cluster.broker.down().unwrap();
        port.wait_for_page("/health", "outage", |status, body| status == 503 && body.contains("Kafka"));
        cluster.broker.up().unwrap();
        port.wait_for("kfs_server_healthy", |healthy| healthy == 1.0);
    });
}

#[test]
#[ignore = "needs Apache Kafka and Prometheus"]
fn prometheus_scrapes_a_server_for_the_dashboard_and_alerts() {
    let mut site = Site::start();
    let (dir, server) = (site.cluster.dir().to_owned(), site.ports[0]);
    server.wait_for(r#"kfs_server_retention_left_seconds{topic="chunks"}"#, |left| (left / 86_400.0).round() == 180.0);
    let pages = site.pages();
    for page in &pages {
        fs::write(dir.join("page"), page).unwrap();
        sh(&dir, "promtool check metrics <page", &[]).unwrap();
    }
    for name in RULES.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|word| word.starts_with("kfs_")) {
        // This metric has series only while Kafka has a fault.
        let is_known = name == "kfs_kafka_partition_fault" || pages.concat().contains(&format!("# TYPE {name} "));
        assert!(is_known, "the rules use the unknown metric {name}");
    }
    fs::write(dir.join("rules.yml"), RULES).unwrap();
    sh(&dir, "promtool check rules rules.yml; sed -i 's/for: 1m/for: 2s/; s/for: 15m/for: 2s/' rules.yml", &[])
        .unwrap();

    let config = serde_json::json!({
        "global": { "scrape_interval": "1s", "evaluation_interval": "1s" },
        "rule_files": ["rules.yml"],
        "scrape_configs": [{ "job_name": "kfs-server", "static_configs": [{ "targets": [format!("127.0.0.1:{}", server.0)] }] }],
    });
    fs::write(dir.join("prometheus.yml"), config.to_string()).unwrap();
    let (api, mut command) = (Port(run::free_port()), Command::new("prometheus"));
    command.current_dir(&dir).args(["--config.file=prometheus.yml", "--storage.tsdb.path=tsdb"]);
    command.arg(format!("--web.listen-address=127.0.0.1:{}", api.0));
    let _prometheus = Process::start("prometheus", &mut command, &dir.join("prometheus.log")).unwrap();
    api.wait_for_page("/api/v1/query?query=kfs_server_active", "sample", |_, body| body.contains(r#""1"]"#));
    let dashboard: serde_json::Value = serde_json::from_str(DASHBOARD).unwrap();
    let targets = dashboard["panels"].as_array().unwrap().iter().flat_map(|panel| panel["targets"].as_array().unwrap());
    for query in targets.map(|target| target["expr"].as_str().unwrap().replace("$__rate_interval", "1m")) {
        let encoded = String::from_iter(query.bytes().map(|byte| format!("%{byte:02x}")));
        api.wait_for_page(&format!("/api/v1/query?query={encoded}"), &query, |_, body| body.contains(r#""value":["#));
    }
    let firing = "/api/v1/query?query=ALERTS%7Balertstate=%22firing%22%7D";
    api.wait_for_page(firing, "empty result", |_, body| body.contains(r#""result":[]"#));
    site.cluster.server_command(&["user", "quota", USER, "--bytes", "2100K"]).finish().unwrap();
    api.wait_for_page(firing, "alert", |_, body| body.contains("KfsQuotaNearlyFull") && body.contains(USER));
    site.cluster.stop_server().unwrap();
    api.wait_for_page(firing, "alert", |_, body| body.contains("KfsServerDown"));
}
