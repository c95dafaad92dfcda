//! Small jobs as a script runs them, with their logins, beside ssh, scp and rsync on an equal link.

use crate::at_least;
use crate::far::LinkArgs;
use crate::scripts::Scripts;
use crate::table::Table;
use anyhow::Result;
use harness::link::Site;

#[derive(clap::Args)]
pub struct JobsArgs {
    #[command(flatten)]
    link: LinkArgs,
    /// Rounds; medians are printed.
    #[arg(long, default_value_t = 3, value_parser = at_least(1))]
    rounds: usize,
}

/// Gives both servers the same files.
const SET_UP: &str = r#"
    mkdir -p few done tree/{1..20}; echo tiny >tiny
    for file in few/{1..25} tree/{1..20}/{1..100}; do echo "$file $SRANDOM" >$file; done
    mkdir part; cp -r tree/{1..5} part
    k put -rp few done tree tiny /; cp -a few done tree tiny "$SERVED"
"#;

/// A name, the job with kfs, and the job with its peer.
const JOBS: [[&str; 3]; 8] = [
    ["list a directory", "k ls /few", "s ls few"],
    ["replace a tiny file", "k put -T tiny /tiny", "s 'cat >tiny' <tiny"],
    ["print 25 files", "k cat /few/{1..25}", "s cat few/{1..25}"],
    ["move 25 files", "k mv /few/{1..25} /done", "s mv few/{1..25} done"],
    ["upload 500 small files", "k put -r part /", "r -a part $HOST:$SERVED"],
    ["mirror 2,000 unchanged files", "k put -ruT tree /tree", "r -a tree $HOST:$SERVED"],
    ["download 2,000 small files", "k get -r /tree got", "r -a $HOST:$SERVED/tree fetched"],
    [
        "five commands on one login",
        "KFS_LINGER=2s; k mkdir /new; k put tiny /new; k ls /new; k cat /new/tiny; k rm -r /new",
        "SSH+=' -oControlMaster=auto -oControlPersist=2 -oControlPath=master'
         s mkdir new; s 'cat >new/tiny' <tiny; s ls new; s cat new/tiny; s rm -r new",
    ],
];

pub fn measure(args: &JobsArgs) -> Result<()> {
    let site = Site::enter()?;
    let cluster = args.link.start_cluster(&site)?;
    let mut table = Table::default();
    for round in 0..args.rounds {
        let scripts = Scripts::new(&site, &cluster, &args.link, round)?;
        scripts.prepare(SET_UP)?;
        for [name, ours, theirs] in JOBS {
            let ours = scripts.cost(ours)?.seconds;
            let theirs = scripts.cost(theirs)?.seconds;
            table.record(&format!("{name}, s"), ours).compare("ssh", theirs, theirs / ours);
        }
    }
    print!("{table}");
    Ok(())
}
