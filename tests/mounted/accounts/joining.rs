//! Invitations, and the explanation of a failed login. `guides.sh` covers `kfs autostart`.

use crate::executable;
use harness::broker::Broker;
use harness::{Cluster, Scratch};

/// `on NAME COMMAND` runs on a machine without any configuration. `typing` answers the prompts of a command.
const PRELUDE: &str = r#"
    cd "$SCRATCH"; set -x
    own='unstretched test password of her own'
    echo 'unstretched test password at first' >first
    user() { kfs-server user "$@" --data "$DATA"; }
    on() { mkdir -p "$1"; env -u KFS_CONFIG HOME="$PWD/$1" XDG_STATE_HOME="$PWD/$1/state" "${@:2}"; }
    fails() { if "${@:2}" >said 2>&1; then return 1; fi; grep -F -- "$1" said || { cat said >&2; false; }; }
    typing() { printf '%s\n' "$own" "$own" | on "$1" script -qec "$2" /dev/null; }
"#;

fn script(cluster: &Cluster, body: &str) {
    let scratch = Scratch::new("joining");
    let shell = cluster.shell(&format!("{PRELUDE}\n{body}")).env("SCRATCH", scratch.path());
    let shell = shell.env("DATA", cluster.data()).env("PREFIX", cluster.prefix());
    shell.env("BROKERS", cluster.broker.bootstrap()).finish().unwrap();
}

#[test]
fn an_invitation_sets_up_machines_and_its_password_is_replaced() {
    script(
        &Cluster::start(&executable()).unwrap(),
        r#"
        user add ann --invite ann.kfs --password-file first
        [[ $(stat -c %a ann.kfs) = 600 ]]
        fails 'never overwritten' user add bob --invite ann.kfs
        fails ann user add ann --invite again.kfs --password-file first
        fails 'no user bob' user invite bob
        [[ ! -e again.kfs && ! -e bob.kfs ]]

        sed 's/"ann"/"bob"/' ann.kfs >edited
        fails 'was edited' on desk kfs login edited
        [[ -z $(ls -A desk) ]]

        on desk kfs login ann.kfs 2>&1 | grep 'stays valid'
        echo hello | on desk kfs put - /note
        typing desk 'kfs login ann.kfs' | grep 'changed the password'
        fails 'no longer works' on laptop kfs login ann.kfs
        typing laptop 'kfs login ann.kfs'
        user invite ann --invite later.kfs
        fails 'no password for ann' on tablet kfs login later.kfs
        on tablet kfs login later.kfs --password-file - <<<"$own"
        rm ./*.kfs
        for machine in desk laptop tablet; do [[ $(on $machine kfs cat /note) = hello ]]; done
        on desk kfs logout
        [[ -z $(find desk/.config -type f) ]]"#,
    );
}

#[test]
fn doctor_examines_the_login_that_has_failed() {
    script(
        &Cluster::start(&executable()).unwrap(),
        r#"
        user add ann --password-file first
        printf '%s\n' '[kafka]' '"security.protocol" = "SSL"' '"ssl.ca.location" = "absent.pem"' '"sasl.password" = "x"' >tls.toml
        chmod 644 tls.toml
        for command in "login ann@$BROKERS --config tls.toml" doctor; do
            fails /absent.pem on desk kfs $command
            grep 'chmod o-r' said
        done
        fails 'chmod o-r' kfs-server doctor --config tls.toml --brokers "$BROKERS"
        fails 127.0.0.1:1 on desk kfs login ann@127.0.0.1:1 --timeout 1s
        fails 127.0.0.1:1 on desk kfs doctor --timeout 1s
        on desk kfs login "ann@$BROKERS" --prefix "$PREFIX" --password-file first
        on desk kfs doctor >said || true
        grep 'logged in as ann' said"#,
    );
}

#[test]
#[ignore = "needs Apache Kafka"]
fn an_invitation_brings_tls_and_a_kafka_login_and_mistakes_are_named() {
    let cluster = Cluster::start_small(&executable(), Broker::secured_kafka).unwrap();
    script(
        &cluster,
        r#"
        umask 077
        fails --client-config user add ann --invite ann.kfs
        fails "server's own" user add ann --invite ann.kfs --client-config "$KFS_CONFIG"
        # This broker has one login, so the administrator uses its plaintext port.
        cp "$KFS_CONFIG" clients.toml
        sed 's/SASL_SSL/PLAINTEXT/; /sasl\./d' clients.toml >plain.toml
        plain=$(grep -ohP 'advertised.listeners=.*PLAINTEXT://\K[\d.:]+' "$(dirname "$(grep -oP '/.*ca.pem' clients.toml)")"/*.properties)
        sed '/sasl.password/s/= .*/= "wrong"/' clients.toml >wrong.toml
        fails 'do not work' user add ann --invite ann.kfs --client-config wrong.toml --config plain.toml --brokers "$plain"
        [[ ! -e ann.kfs ]]
        user add ann --invite ann.kfs --client-config clients.toml --config plain.toml --brokers "$plain" --password-file first

        # The settings of another cluster stay out of it, but those of mounts apply.
        mkdir -p desk/.config/kfs mnt
        printf '%s\n' "mount.cache_dir = '$PWD/cache'" '[kafka]' '"security.protocol" = "SSL"' '"ssl.key.location" = "absent"' \
            >desk/.config/kfs/config.toml
        on desk kfs login ann.kfs
        rm ann.kfs
        [[ -z $(find desk/.config -type f -perm /077) ]]
        echo hello | on desk kfs put - /note
        on desk kfs sync folder --init / --once
        on desk kfs-mount mnt
        trap 'umount mnt' EXIT
        [[ $(cat {folder,mnt}/note | xargs) = 'hello hello' && -d cache ]]
        on desk kfs ls --brokers "$BROKERS" --prefix "$PREFIX" --user ann --password-file first /note
        rm desk/.config/kfs/config.toml
        user add bob --password-file first
        on desk kfs login "bob@$BROKERS" --prefix "$PREFIX" --password-file first
        on desk kfs logout --user ann
        on desk kfs ls /

        mistake() {
            sed "$2" clients.toml >wrong.toml
            fails "$1" on laptop kfs login "ann@${3:-$BROKERS}" --config wrong.toml
            fails "$1" on laptop kfs doctor
        }
        for protocol in SSL SASL_PLAINTEXT PLAINTEXT; do
            mistake 'set security.protocol to SASL_SSL' "s/SASL_SSL/$protocol/"
        done
        mistake 'that port uses PLAINTEXT' '' "$plain"
        mistake 'but for 127.0.0.1' '' "localhost:${BROKERS##*:}"
        mistake 'ssl.ca.location' /ssl.ca.location/d"#,
    );
}
