//! `kfs cat`, `cp`, `ls`, `rm`, `du`, `df`, `diff` and remote patterns.

use crate::shared;
use crate::sharing::shares::User;

/// `k` runs kfs with its own login, outside the mount. `is` compares a command's output with the given words.
fn run(user: &User, body: &str) {
    let prelude = r#"k() { login env -u KFS_PASSWORD_FILE XDG_CONFIG_HOME=$T/config kfs "$@"; }
        is() { said=$("${@:2}"); test "$(tr -s ' \n' ' ' <<<"$said")" = "$1 "; }
        test -d $T/config || login env XDG_CONFIG_HOME=$T/config kfs login"#;
    user.run(&format!("{prelude}\n{body}"), &[]);
}

#[test]
fn cp_copies_whole_files_or_changes_nothing() {
    let [owner, reader] = ["cpowner", "cpreader"].map(User::new);
    let body = r#"mkdir -p a/sub/empty team; echo one > a/file; echo odd > a/$'\xff'; : > a/none; ln -s file a/link
        head -c 1500000 /dev/urandom > a/sub/big; truncate -s 3M a/sub/big; chmod 700 a/sub; touch -d 2020-01-01 a/sub
        echo secret > team/gone; kfs snapshot create before; rm team/gone; kfs share team cpreader
        same() { diff -r --no-dereference "$@"; }
        k cp -rp /a /b; same a b; is "$(stat -c '%a %Y' a/sub)" stat -c '%a %Y' b/sub
        k cp -r /a /team; same a team/a; k cp -r /team /plain; same a plain/a; test ! -L plain
        echo two > a/file; chmod 600 b/file; k cp -n /a/file /b; is one cat b/file
        k cp -rT /a /b; same a b; is 600 stat -c %a b/file
        k cp '/a/{file,none}' /new/dir/; is 'file none' ls new/dir
        k cp -r --at before /a /old; same old team/a
        fails 'could publish' k cp -r --at before /team /; fails 'could publish' k cp -r --at before / /
        test ! -e team/gone
        fails itself k cp -r /team /Shared/cpowner/team/a; fails itself k cp /a/file /a
        for path in . ./file host:; do fails 'kfs get' k cp /a/file $path; done
        fails 'same target' k cp '/?/file' /new; fails '-r copies' k cp /a /c; test ! -e c
        fails 'is a directory' k cp -T /a/file /team; fails 'not a directory' k cp -rT /a /b/file
        fails 'no such directory' k cp /a/file /b/file/
        login env -C $PWD/a kfs cp /a/file team; is two cat a/team; rm a/team"#;
    run(&owner, body);
    let body = r#"team=/Shared/cpowner/team; k cp $team/a/file /; is one cat file
        fails 'denied|read-only' k cp /file $team; fails 'denied|read-only' k rm -f $team/a/file
        k df | grep -E "^ +- .*$team""#;
    run(&reader, body);
    shared().server_command(&["user", "quota", "cpowner", "--bytes", "8M"]).finish().unwrap();
    let body = r#"for to in old/file team/a/file; do fails quota k cp /a/sub/big /$to; is one cat $to; done
        test -z "$(find . -name '.kfs-part*')"
        k df --json | grep '"limit_bytes":8388608.*"used_bytes":1500008'; kfs df -h | grep '1.43 MiB.*/team'"#;
    run(&owner, body);
}

#[test]
fn reading_commands_take_patterns_and_the_usual_flags() {
    shared().user_add("globmember").unwrap();
    let body = r#"mkdir -p d/sub/deep d/team; echo a > d/a.csv; echo b > d/b.csv; echo h > d/.h.csv; echo l > 'd/[ab].txt'
        echo x > d/a.txt; seq 1000 > d/sub/deep/f; echo one > d/team/plan; kfs snapshot create s
        kfs share d/team globmember; echo odd > d/team/$'\xff'.csv
        is 'a b l odd one' k cat '/d/*.csv' '/d/[ab].txt' '/d/*/*.csv' '/Shared/*/*/plan'
        fails '^a$' k cat /d/sub /d/a.csv; fails 'only with --glob' login env -C $PWD/d kfs rm -f './*.csv'
        fails 'no such file' k cat '/d/*.pdf'; k get '/d/*.csv' down/; is 'a.csv b.csv' ls -A $T/down
        is '/d/a.csv /d/a.txt /d/sub: deep' k ls -a '/d/a*' /d/sub
        is '/d/sub: deep /d/sub/deep: f /d/team: plan \xff.csv' k ls -R '/d/*/'
        k ls -R --json > $T/all; grep '"/d/team/plan"' $T/all; test -z "$(grep /Shared/ $T/all)"
        k ls -lh /d/sub/deep | grep '3.80 KiB'; kfs ls -h | grep Usage; kfs du -h | grep Usage
        k du -hd 1 /d > $T/du; is '/d/sub /d/team /d' cut -d: -f2 <(tr -d ' ' < $T/du)
        grep '3.80 KiB in 1 files and 2 directories: /d/sub' $T/du
        fails 'only with --glob' k rm -f '/d/*.csv'
        echo e > d/é.txt; is 'x e' k cat '/d/?.txt'; is '/d/a.txt /d/é.txt' k find /d -name '?.txt'
        fails 'no such file' k cat '/d/??.txt'; k rm -f $PWD/d/é.txt
        fails 'is a directory' k rm -f /d; k rm -rf /absent/x /d/b.csv '/d/[ab].txt'
        is 'a b l' kfs cat --at s 'd/*.csv' 'd/[ab].txt'; is one kfs cat --at s 'd/team/p*'
        is b.csv kfs ls --deleted 'd/*.csv'; kfs versions 'd/a.*' | grep -x /d/a.txt:
        kfs diff d/b.csv | grep -x -- -b; kfs diff 'd/[ab].txt' | grep -x -- -l; fails '--at' kfs diff d
        kfs diff d/team/plan 2>&1 | grep 'no earlier version'
        echo two >> d/team/plan; mv d/team/plan d/team/final; kfs diff d/team/final | grep -x +two
        fails 'with members' k rm -r /d; is team ls -A d; is 'one two' cat d/team/final"#;
    run(&User::new("globowner"), body);
}
