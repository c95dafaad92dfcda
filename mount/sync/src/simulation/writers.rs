//! Programs that keep a file in the folder open while they write it.

use super::laptop::Laptop;
use super::trace::sleep_ms;
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::FileExt;

impl Laptop {
    fn open(&self, name: &str) -> File {
        File::options().write(true).create(true).truncate(false).open(self.device.root.join(name)).unwrap()
    }

    async fn server_after(&mut self, seconds: i64) -> String {
        self.kernel.notice_changes(&self.device.root);
        sleep_ms(seconds * 1000).await;
        self.server().await
    }
}

#[test]
fn an_overwrite_arrives_after_its_close_and_an_append_at_once() {
    Laptop::test(async |laptop| {
        laptop.sh("printf old | tee cut longer patched recreated log");
        laptop.settle().await.unwrap();
        laptop.sh("rm recreated");
        let mut files = ["cut", "longer", "patched", "recreated"].map(|name| laptop.open(name));
        files[0].set_len(0).unwrap();
        for (file, text) in files.iter_mut().zip(["h", "half", "h", "old-half"]) {
            file.write_all(text.as_bytes()).unwrap();
        }
        let log = laptop.open("log");
        log.write_all_at(b"-more", 3).unwrap();
        let server = laptop.server_after(30).await;
        assert!(server.contains("log=old-more") && !server.contains("=h") && !server.contains("half"), "{server}");
        assert_eq!(laptop.device.status().paths("pending").len(), 4);

        files.into_iter().for_each(|mut file| file.write_all(b"-rest").unwrap());
        assert_eq!(laptop.server_after(3).await.matches("-rest").count(), 4);
    });
}

#[test]
fn a_database_that_stays_open_arrives_with_its_journal() {
    for (pause_secs, wait_secs) in [(70, 70), (30, 630)] {
        Laptop::test(async |laptop| {
            laptop.sh("printf old | tee db db-wal");
            laptop.settle().await.unwrap();
            let files = ["db", "db-wal"].map(|name| laptop.open(name));
            for step in 1..=wait_secs / pause_secs {
                files.iter().for_each(|file| file.write_all_at(format!("new{step}").as_bytes(), 0).unwrap());
                let server = laptop.server_after(pause_secs / 2).await;
                assert!(step * pause_secs > 600 || !server.contains("=new"), "{server}");
                sleep_ms(pause_secs * 500).await;
            }
            let server = laptop.server().await;
            assert!(server.contains("db=new") && server.contains("db-wal=new"), "{server}");
        });
    }
}
