//! The examples in the help texts. A test parses each of them, and requires one for every command.

use clap::Command;

/// The examples of each command, by its path. A group without an entry shows examples of its first commands.
const EXAMPLES: &[(&str, &[&str])] = &[
    ("", &["gogate dev", "gogate config apply gateway.yaml", "gogate --context production cluster status"]),
    (
        "serve",
        &[
            "gogate serve gateway.yaml",
            "gogate serve --config node.yaml",
            "gogate serve --set node.data_dir=/var/lib/gogate",
        ],
    ),
    ("dev", &["gogate dev --nodes 1 --dir playground"]),
    ("proxy", &["gogate proxy --from shop.example.com --to :3000"]),
    ("check", &["gogate check gateway.yaml", "gogate check shop.yaml --part shop --with platform.yaml"]),
    ("import", &["gogate import nginx /etc/nginx/nginx.conf > gateway.yaml"]),
    ("config get", &["gogate config get > gateway.yaml"]),
    (
        "config apply",
        &[
            "gogate config apply gateway.yaml --message 'Add the shop'",
            "gogate config apply shop.yaml --part shop --watch 5m",
        ],
    ),
    ("config patch", &["gogate config patch changes.yaml --part shop"]),
    ("config confirm", &["gogate config confirm 12"]),
    ("config trials", &["gogate config trials"]),
    ("config parts", &["gogate config parts"]),
    ("config remove", &["gogate config remove --part shop"]),
    ("config diff", &["gogate config diff gateway.yaml --exit-code", "gogate config diff 11 12"]),
    ("config edit", &["gogate config edit"]),
    ("config schema", &["gogate config schema > gateway.schema.json"]),
    ("config log", &["gogate config log --part shop"]),
    ("config status", &["gogate config status"]),
    ("config rollback", &["gogate config rollback --previous", "gogate config rollback 11 --part shop"]),
    ("secret set", &["gogate secret set shop-keys --file keys.txt --part shop"]),
    ("secret undo", &["gogate secret undo shop-keys"]),
    ("secret list", &["gogate secret list"]),
    ("secret get", &["gogate secret get shop-keys"]),
    ("secret delete", &["gogate secret delete shop-keys"]),
    ("route list", &["gogate route list"]),
    ("route get", &["gogate route get shop"]),
    (
        "route create",
        &["echo '{ match: { path: /ping }, respond: { body: pong } }' | gogate route create ping -"],
    ),
    ("route delete", &["gogate route delete ping"]),
    ("service list", &["gogate service list api --tag blue"]),
    ("service get", &["gogate service get api-1"]),
    ("service register", &["gogate service register --name api --address 10.0.0.7:8000 --id api-1 --keep"]),
    ("service replace", &["gogate service replace api 10.0.0.7:8000 10.0.0.8:8000"]),
    ("service deregister", &["gogate service deregister api-1 --wait 2m"]),
    ("service wait", &["gogate service wait api-1 --until drained"]),
    ("service heartbeat", &["gogate service heartbeat api-1"]),
    ("service disable", &["gogate service disable api-1 --for 30m"]),
    ("service enable", &["gogate service enable api-1"]),
    ("service watch", &["gogate service watch api -o json"]),
    ("consumer list", &["gogate consumer list --plan starter"]),
    ("consumer get", &["gogate consumer get acme"]),
    ("consumer set", &["gogate consumer set acme --plan starter --metadata contact=ops@example.com"]),
    ("consumer delete", &["gogate consumer delete acme"]),
    ("consumer key new", &["gogate consumer key new acme --label backend --expires-in 720h"]),
    ("consumer key list", &["gogate consumer key list acme"]),
    ("consumer key get", &["gogate consumer key get acme 3fa85f64"]),
    ("consumer key set", &["gogate consumer key set acme 3fa85f64 --expires-in 24h"]),
    ("consumer key revoke", &["gogate consumer key revoke acme 3fa85f64"]),
    (
        "consumer usage",
        &["gogate consumer usage --above 80", "gogate consumer usage --ago 1 --csv > usage.csv"],
    ),
    ("consumer credit", &["gogate consumer credit acme --requests 1000 --reason outage"]),
    ("consumer import", &["gogate consumer import consumers.csv --plan starter"]),
    ("consumer plans", &["gogate consumer plans"]),
    ("ban add", &["gogate ban add --network 203.0.113.0/24 --for 1h --reason scraping"]),
    ("ban import", &["gogate ban import blocklist.txt --for 24h"]),
    ("ban list", &["gogate ban list --search 203.0.113.7"]),
    ("ban get", &["gogate ban get 42"]),
    ("ban remove", &["gogate ban remove --network 203.0.113.0/24"]),
    ("canary list", &["gogate canary list"]),
    ("canary get", &["gogate canary get shop"]),
    ("canary wait", &["gogate canary wait shop --timeout 30m"]),
    ("canary promote", &["gogate canary promote shop"]),
    ("canary abort", &["gogate canary abort shop --all-routes"]),
    ("canary retry", &["gogate canary retry shop"]),
    ("budget list", &["gogate budget list"]),
    ("budget get", &["gogate budget get api"]),
    ("budget create", &["echo '{ rate: 100, per: 1s }' | gogate budget create api -"]),
    ("budget delete", &["gogate budget delete api"]),
    ("explain", &["gogate explain POST https://shop.example.com/cart -H 'X-Beta: 1'"]),
    ("backends", &["gogate backends api"]),
    ("failures", &["gogate failures --status 502 --route shop"]),
    ("top", &["gogate top"]),
    ("cache purge", &["gogate cache purge --prefix https://example.com/blog/"]),
    ("certificate list", &["gogate certificate list"]),
    ("certificate get", &["gogate certificate get shop"]),
    (
        "certificate create",
        &["echo '{ acme: { domains: [shop.example.com] } }' | gogate certificate create shop -"],
    ),
    ("certificate delete", &["gogate certificate delete shop"]),
    ("certificate renew", &["gogate certificate renew shop"]),
    ("certificate import", &["gogate certificate import /etc/letsencrypt"]),
    ("certificate export", &["gogate certificate export mail --dir /etc/postfix/tls"]),
    ("certificate account list", &["gogate certificate account list"]),
    (
        "certificate account get",
        &["gogate certificate account get https://acme-v02.api.letsencrypt.org/acme/acct/123"],
    ),
    ("certificate account import", &["gogate certificate account import acme.json --certificate shop"]),
    ("certificate root", &["gogate certificate root > gogate.crt"]),
    ("site publish", &["gogate site publish dist --name shop"]),
    ("site list", &["gogate site list"]),
    ("site get", &["gogate site get shop"]),
    ("site rollback", &["gogate site rollback shop --to 3"]),
    ("site delete", &["gogate site delete shop"]),
    ("cluster status", &["gogate cluster status"]),
    ("cluster get", &["gogate cluster get n2"]),
    ("cluster add", &["gogate cluster add 10.0.0.4:7170"]),
    ("cluster promote", &["gogate cluster promote n4"]),
    ("cluster remove", &["gogate cluster remove n4"]),
    ("cluster scale-down", &["gogate cluster scale-down gogate --replicas 3"]),
    ("cluster transfer-leader", &["gogate cluster transfer-leader n2"]),
    ("cluster snapshot", &["gogate cluster snapshot"]),
    ("cluster backup", &["gogate cluster backup cluster.backup"]),
    ("cluster restore", &["gogate cluster restore cluster.backup"]),
    ("cluster recover", &["gogate cluster recover --data-dir /var/lib/gogate"]),
    ("cluster upgrade", &["gogate cluster upgrade --hold"]),
    ("cluster drain", &["gogate cluster drain --admin http://10.0.0.2:7070"]),
    ("token new", &["gogate token new --name ops --role admin --file tokens.yaml > ops.token"]),
    ("token list", &["gogate token list --file tokens.yaml"]),
    ("token get", &["gogate token get ops --file tokens.yaml"]),
    ("token revoke", &["gogate token revoke ops --file tokens.yaml"]),
    ("context list", &["gogate context list"]),
    ("context get", &["gogate context get production"]),
    (
        "context create",
        &[
            "gogate context create production --admin https://10.0.0.1:7070 --ca ca.pem --token-file ops.token",
        ],
    ),
    ("context delete", &["gogate context delete staging"]),
    ("context use", &["gogate context use staging"]),
    ("context current", &["gogate context current"]),
    ("man", &["gogate man config apply | man -l -"]),
    ("completions", &["gogate completions fish > ~/.config/fish/completions/gogate.fish"]),
    ("version", &["gogate version -o json"]),
    ("sample", &["gogate sample --name hello --listen 127.0.0.1:9105"]),
    ("ready", &["gogate ready"]),
];

/// The number of commands whose first example a group shows.
const GROUP_EXAMPLES_MAX: usize = 3;

/// Adds the examples to the help of `command` and of its subcommands. `path` is empty for `gogate` itself.
pub(super) fn add_to(command: Command, path: &str) -> Command {
    let lines = examples_of(&command, path);
    let heading = if lines.len() == 1 { "Example" } else { "Examples" };
    let style = command.get_styles().get_header();
    let text = format!("{style}{heading}:{style:#}\n  {}", lines.join("\n  "));
    command.after_help(text).mut_subcommands(|subcommand| {
        let path = path_below(path, &subcommand);
        add_to(subcommand, &path)
    })
}

fn path_below(path: &str, subcommand: &Command) -> String {
    format!("{path} {}", subcommand.get_name()).trim_start().to_owned()
}

fn examples_of(command: &Command, path: &str) -> Vec<&'static str> {
    if let Some((_, lines)) = EXAMPLES.iter().find(|(own, _)| *own == path) {
        return lines.to_vec();
    }
    let first_example = |subcommand| examples_of(subcommand, &path_below(path, subcommand)).first().copied();
    command.get_subcommands().filter_map(first_example).take(GROUP_EXAMPLES_MAX).collect()
}
