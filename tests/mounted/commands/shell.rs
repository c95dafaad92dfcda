//! `kfs shell`, the layout of `--help`, and the speed figures of `kfs status`.

use crate::shared;
use crate::sharing::shares::User;
use harness::Scratch;
use serde_json::Value;

#[test]
fn a_script_browses_and_transfers_from_its_working_directory() {
    let user = User::new("browser");
    shared().user_add("browserpeer").unwrap();
    let script = r#"
        mkdir -p 'my docs/sub' team $T/in/tree; kfs share team browserpeer
        echo root >a.txt; echo old >'my docs/a.txt'; kfs snapshot create before
        for name in a.txt b.txt .hidden $'\xff' "-it's" tree/kept tree/x.tmp; do echo new >"$T/in/$name"; done
        printf '%s\n' 'cd "my docs/sub"' 'CD ..' pwd 'put in/*.txt' 'put -r in/.*' 'DELETE b.txt' ls \
            'get --at before a.txt -' 'get *.txt ~/out/' 'cd /Shared' ls 'cd browser/team' $'put in/\xff' \
            "put -r --exclude '*.tmp' in/tree" cd "UPLOAD in/-it's" "DELETE -it's" quit 'DELETE a.txt' |
            HOME=$T login kfs shell
        test "$(cat a.txt $T/out/a.txt team/$'\xff' team/tree/* | xargs)" = 'root new new new'

        fails 'did not run' login kfs shell <<<$'put - x\nput -rT in\nls --user x\ncd a.txt\nDELETE a.txt'
        for error in 'standard input' 'needs a target' "'--user'" 'not a directory'; do grep -q "$error" <<<"$said"; done
        fails 'onto itself' login env -C "$PWD/my docs" kfs shell <<<'put a.txt'
        fails 'cannot be removed' login kfs shell <<<$'cd team\nDELETE .'; test -d team/tree
        test "$(cat a.txt)" = root"#;
    let expected = "/my docs\ndeleted /my docs/b.txt\n.hidden\na.txt\nsub\nold\nbrowser\n\
                    uploaded in/-it's as /-it's\ndeleted /-it's";
    let output = user.run(script, &[]);
    assert!(output.trim_end().ends_with(expected), "{output}");
}

#[test]
fn a_terminal_gets_a_line_editor_and_its_mode_back() {
    let driver = r#"
import os, subprocess, termios
master, slave = os.openpty()
mode, seen = termios.tcgetattr(slave), b""
def send(keys, *replies):
    global seen
    os.write(master, keys)
    for reply in replies:
        while reply not in seen:
            seen += os.read(master, 4096)
        seen = seen.split(reply, 1)[1]
send(b"cd a\ncd a\ncd typo\nquit\n")  # typed ahead
shell = subprocess.Popen(["kfs", "shell"], stdin=slave, stdout=slave, stderr=slave)
send(b"", b"did not run", b"kfs:/a/a> ")
send(b"d ..\x01c\r", b"kfs:/a> ")  # Ctrl-A
send(b"\x1b[A\r", b"kfs:/> ")  # arrow up
send(b"quit\x03", b"\n", b"kfs:/> ")  # Ctrl-C
send(b"\x1b[200~help\rcd a\x1b[201~\r", b"UPLOAD", b"kfs:/a> ")  # pasted
send(b"cd /\rcd a\rcd a\r", b"kfs:/a/a> ")  # pasted without brackets
send(b"cd ..\rcd typo\r" + b"quit\r" * 2000, b"did not run", b"kfs:/a> ")
send(b"\x1b[A\x1b[A\r", b"kfs:/> ")
assert termios.tcgetattr(slave) != mode
shell.terminate()
assert shell.wait() == 1 and termios.tcgetattr(slave) == mode
send(b"cd a\npwd\n\x04")  # Ctrl-D, typed ahead
subprocess.run(["kfs", "shell"], stdin=slave, stdout=slave, check=True)
send(b"", b"\n/a\r\n")
"#;
    User::new("typist").run(r#"mkdir -p a/a; TERM=xterm login timeout 100 python3 -c "$1""#, &[driver.as_ref()]);
}

#[test]
fn help_man_pages_and_completions_list_every_command() {
    let script = r#"
        set -x; cd "$1"; kfs --generate-manuals .; kfs --help >overview
        grep -qx 'Transfer files:' overview
        commands=$(ls man | sed -n '/kfs-mount/d; s/^kfs-\([a-z]*\)\.1$/\1/p' | sort)
        test "$commands" = "$(sed -n 's/^  \([a-z]\+\) .*/\1/p' overview | sort)"
        for command in $commands; do
            grep -q -- "-a \"$command\"" fish/kfs.fish
            grep -q "^  kfs $command" <<<"$(kfs help $command)"
        done
        grep -q brokers man/kfs-put.1
        order() { kfs "$@" --help | grep -oE '^(Connection|Examples| +--(at|timeout))\b' | xargs; }
        test "$(order snapshot create)" = '--at Connection --timeout Examples'
        test "$(order flush)" = '--timeout Examples'"#;
    let scratch = Scratch::new("help");
    shared().shell(script).arg(scratch.path()).finish().unwrap();
}

#[test]
fn status_shows_the_round_trip_the_traffic_the_limit_and_cache_hits() {
    let user = User::with_options("gauged", "bwlimit=64M");
    shared().user_add("gaugedpeer").unwrap();
    let script = r#"
        mkdir team; kfs share team gaugedpeer >&2; head -c 1M /dev/urandom >team/up; kfs flush . >&2
        mkdir $T/folder; head -c 2M /dev/urandom >$T/folder/down
        login sh -c 'echo $$ >pid; exec kfs sync folder --init /folder' >&2 &
        trap 'kill $(cat $T/pid) || true' EXIT
        soon 'test -e folder/down'
        for _ in 1 2; do dd if=folder/down of=/dev/null bs=1M iflag=direct; done
        for dir in . $T/folder; do kfs status --json $dir; done
        kfs status -v >$T/text; kfs status -v $T/folder >>$T/text
        kill $(cat $T/pid); wait; kfs status --json $T/folder; cat $T/text"#;
    let output = user.run(script, &[]);
    let [mount, folder, stopped] =
        [0, 1, 2].map(|line| serde_json::from_str::<Value>(output.lines().nth(line).unwrap()).unwrap());
    let (mount, number) = (&mount["status"], |value: &Value| value.as_u64().expect(&output));
    for (speed, up_mib, down_mib) in [(&mount["speed"], 1, 2), (&folder["speed"], 2, 0)] {
        assert!(number(&speed["up_bytes"]) > up_mib << 20 && number(&speed["down_bytes"]) > down_mib << 20, "{speed}");
        assert!(number(&speed["min_round_trip_ms"]) <= number(&speed["round_trip_ms"]));
    }
    assert!(number(&mount["memory_cache"]["hits"]) >= 4, "{mount}");
    assert!(stopped["speed"].is_null());
    let parts = ["ms at best", "down; limit 64.00 MiB/s", "down; no limit", "memory cache: "];
    assert_eq!(parts.map(|part| output.matches(part).count()), [2, 1, 1, 1], "{output}");
}
