//! Generates a table as CSV, SQL dump and SQLite database, and an archive that does not compress. Edits each of them.

use anyhow::{Context, Result};
use harness::tree::Random;
use harness::{Scratch, sh};
use std::fmt::Write;
use std::fs;
use std::path::Path;

pub struct Edit {
    pub name: &'static str,
    pub file: &'static str,
    /// Runs after [`FUNCTIONS`], with the round's number in `$1`.
    script: &'static str,
}

pub const EDITS: [Edit; 4] = [
    Edit {
        name: "Insert a row in a CSV file",
        file: "orders.csv",
        script: r#"sed -i "$(($(wc -l <orders.csv) / (10 + $1)))i 0,2020-01-01,new@example.org,Oslo,open,1,$1" orders.csv"#,
    },
    Edit {
        name: "Extend one member of a tar file",
        file: "archive.tar",
        script: r#"all=(members/*); seq 500 >>"${all[${#all[@]} / (3 + $1)]}"; archive"#,
    },
    Edit { name: "Change 120 rows in an SQL dump", file: "orders.sql", script: r#"update dumped.db "$1"; dump"# },
    Edit { name: "Change 120 rows in SQLite", file: "orders.db", script: r#"update orders.db "$1""# },
];

const FUNCTIONS: &str = r#"
    archive() { tar --sort=name -cf archive.tar members; }
    dump() { sqlite3 dumped.db .dump >orders.sql; }
    update() {
        sqlite3 "$1" "update orders set status = 'returned', cents = cents + 1 where id in
            (select id from orders order by ((id + $2 * 7919) * id % 1000003) * 48271 % 1000003 limit 120)"
    }
"#;
const FIRST_VERSIONS: &str = r#"
    sqlite3 orders.db 'create table orders(id integer primary key, day, customer, city, status, items int, cents int)' \
        '.import --csv orders.csv orders'
    cp orders.db dumped.db; dump; archive
"#;
const MEMBERS_PER_MIB: usize = 10;
const MEMBER_BYTES: usize = 110_000;

pub struct Files(Scratch);

impl Files {
    pub fn make(size_mib: usize) -> Result<Files> {
        let (dir, mut random) = (Scratch::new("edits"), Random::new(1));
        fs::write(dir.join("orders.csv"), csv(&mut random, size_mib << 20)?)?;
        fs::create_dir(dir.join("members"))?;
        for number in 0..size_mib * MEMBERS_PER_MIB {
            fs::write(dir.join(format!("members/{number:06}")), random.bytes(MEMBER_BYTES))?;
        }
        sh(dir.path(), &[FUNCTIONS, FIRST_VERSIONS].concat(), &[]).context("this benchmark needs sqlite3")?;
        Ok(Files(dir))
    }

    pub fn dir(&self) -> &Path {
        self.0.path()
    }

    /// Each round edits other places.
    pub fn apply(&self, edit: &Edit, round: usize) -> Result<()> {
        sh(self.dir(), &[FUNCTIONS, edit.script].concat(), &[round.to_string().as_ref()]).map(drop)
    }
}

fn csv(random: &mut Random, bytes: usize) -> Result<String> {
    let (mut text, mut id) = (String::new(), 0);
    while text.len() < bytes {
        id += 1;
        let [month, day, customer, items, cents] = [12, 28, 1 << 40, 20, 100_000].map(|bound| 1 + random.below(bound));
        let city = random.pick(&["Accra", "Buenos Aires", "Hanoi", "Lisbon", "Montreal", "Oslo", "Wellington"]);
        let status = random.pick(&["open", "paid", "shipped", "delivered"]);
        writeln!(
            text,
            "{id},2020-{month:02}-{day:02},customer-{customer:x}@example.org,{city},{status},{items},{cents}"
        )?;
    }
    Ok(text)
}
