//! Runs every command with `--output json` and `--output yaml`, and checks that it prints its context if it
//! changes the cluster. The test fails until a new command is added here.

use std::{
    collections::BTreeSet,
    io::{BufRead, BufReader},
    process::Stdio,
    time::Duration,
};

use serde_json::Value;

use super::{command_reference::subcommands, shell::Shell};
use crate::harness::{Program, TestCluster, TestService, eventually, free_address};

const DOCUMENT: &str = "
plans: { free: { quota: 10 } }
services: { old: { endpoints: [{ address: '127.0.0.1:1' }] }, new: { endpoints: [{ address: '127.0.0.1:2' }] }, api: {} }
budgets: { used: { rate: 100 } }
policies: { limit: { rate_limit: { budget: used } } }
routes:
  - { name: shop, match: { path: /shop }, service: old, policies: [limit], canary: { service: new, steps: [10], interval: 1h } }
";

/// A response for the commands that would need a CA or more nodes. It has the fields of a member, a leader
/// and an account.
const MOCK_OBJECT: &str = "HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n\
    {\"id\":2,\"role\":\"voter\",\"leader\":2,\"directory\":\"d\",\"url\":\"u\",\"thumbprint\":\"t\"}";
const MOCK_ACCOUNTS: &str =
    "HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n[{\"directory\":\"d\",\"url\":\"u\",\"thumbprint\":\"t\"}]";

/// Runs commands in one output format, and records which commands have run.
struct FormatCheck {
    shell: Shell,
    format: &'static str,
    unchecked: BTreeSet<String>,
}

/// Returns the commands at and below `path` that have no subcommands.
fn leaf_commands(path: &[&str]) -> BTreeSet<String> {
    let below = subcommands(path);
    if below.is_empty() {
        return [path.join(" ")].into();
    }
    below.iter().flat_map(|name| leaf_commands(&[path, &[name.as_str()]].concat())).collect()
}

impl FormatCheck {
    fn with_format(&mut self, line: &str) -> String {
        self.unchecked.retain(|command| !format!("{line} ").starts_with(&format!("{command} ")));
        format!("{line} -o {}", self.format)
    }

    /// Parses an output. Text such as `f.yaml: valid` is YAML too, so the result must begin as generated YAML does.
    #[track_caller]
    fn parse(&self, line: &str, stdout: &str) -> Value {
        let is_document = ["config get", "import"].iter().any(|command| line.starts_with(command));
        let json = if self.format == "yaml" {
            assert!(is_document || stdout.starts_with(['"', '-']) || stdout == "[]\n", "{line}: {stdout}");
            gogate_config::to_json(stdout).unwrap()
        } else {
            stdout.to_owned()
        };
        let value: Value =
            serde_json::from_str(&json).unwrap_or_else(|error| panic!("{line}: {error}: {stdout}"));
        assert!(value.is_object() || value.is_array(), "{line}: {stdout}");
        value
    }

    #[track_caller]
    fn run(&mut self, code: i32, line: &str, prints_context: bool) -> Value {
        let with_format = self.with_format(line);
        let (stdout, stderr) = self.shell.exits(code, &with_format);
        assert_eq!(stderr.starts_with("context: "), prints_context, "{line}: {stderr}");
        self.parse(line, &stdout)
    }

    /// Runs a command that changes the cluster.
    #[track_caller]
    fn changes(&mut self, line: &str) -> Value {
        self.run(0, line, true)
    }

    /// Runs a command that leaves the cluster as it is.
    #[track_caller]
    fn reads(&mut self, line: &str) -> Value {
        self.run(0, line, false)
    }

    /// Checks the first item of a command that keeps running.
    fn streams(&mut self, line: &str) {
        let with_format = self.with_format(line);
        let mut program = Program::start(self.shell.command(&with_format).stdout(Stdio::piped()));
        let first = BufReader::new(program.stdout()).lines().next().unwrap().unwrap();
        match self.format {
            "yaml" => assert_eq!(first, "---", "{line}"),
            _ => drop(self.parse(line, &first)),
        }
    }

    fn check_offline_commands(&mut self) {
        self.shell.write("Caddyfile", "a.example {\nreverse_proxy a:1\n}\n");
        self.shell.write("invalid.yaml", "routes:\n  - nam: a\n");
        assert_eq!(self.reads("check gateway.yaml")["valid"], true);
        let invalid = self.run(1, "check invalid.yaml", false);
        assert!(invalid["valid"] == false && invalid["problems"][0]["line"] == 2, "{invalid}");
        assert!(self.reads("import caddy Caddyfile")["routes"].is_array());
        assert!(self.reads("version")["version"].is_string());
        assert!(self.reads("token new --name a --role read --file tokens.yaml")["token"].is_string());
        for line in [
            "config schema",
            "token list",
            "token get a",
            "token revoke a",
            "context list",
            "context get test",
            "context create spare --admin 127.0.0.1:1",
            "context delete spare",
            "context use test",
            "context current",
        ] {
            self.reads(line);
        }
    }

    /// The commands without a result continue after a warning. The servers then end at an invalid setting.
    fn check_commands_without_a_result(&mut self) {
        for (code, line) in [
            (0, "man"),
            (0, "completions bash"),
            (1, "serve --config missing.yaml"),
            (1, "proxy --from localhost --to :1 --set no.such=key"),
            (1, "dev --dir gateway.yaml"),
            (2, "sample --name a --admin nonsense"),
        ] {
            let with_format = self.with_format(line);
            let (stdout, stderr) = self.shell.exits(code, &with_format);
            assert!(stderr.starts_with("warning: --output is ignored"), "{line}: {stderr}");
            assert_eq!(stdout, self.shell.exits(code, line).0, "{line}");
        }
        let top = self.with_format("top");
        assert!(self.shell.exits(2, &top).1.contains("gogate backends -o json"));
    }

    fn check_document(&mut self) {
        self.shell.write("route.yaml", "{ match: { path: /ping }, respond: {} }");
        self.shell.write("budget.yaml", "{ rate: 100 }");
        self.shell.write("patch.yaml", "set: { services: { extra: {} } }");
        self.reads("config apply gateway.yaml --dry-run");
        for line in [
            "config apply gateway.yaml",
            "route create ping route.yaml",
            "budget create api budget.yaml",
            "config patch patch.yaml --part extra",
            "canary abort shop",
            "canary retry shop",
            "canary promote shop",
        ] {
            self.changes(line);
        }
        for line in [
            "config get",
            "config parts",
            "config log",
            "config status",
            "config trials",
            "config diff",
            "config diff gateway.yaml",
            "route list",
            "route get ping",
            "budget list",
            "budget get used",
            "canary list",
            "canary get shop",
            "canary wait shop",
            "explain http://localhost:8080/ping",
            "backends",
            "failures",
            "ready --context test",
        ] {
            self.reads(line);
        }
        let edit = self.with_format("config edit");
        assert_eq!(
            self.parse(&edit, &self.shell.ok(&format!("EDITOR=/bin/true PATH=/bin {edit}")))["changed"],
            false
        );
        for line in [
            "route delete ping",
            "budget delete api",
            "config remove --part extra",
            "config rollback 2",
            "config apply gateway.yaml --confirm-within 1h",
            "config confirm",
            "cache purge --all",
        ] {
            self.changes(line);
        }
    }

    fn check_services_secrets_and_sites(&mut self) {
        self.shell.write("dist/index.html", "first");
        for name in ["old", "new"] {
            self.shell.write(&format!("{name}.keys"), format!("app:{}\n", gogate_config::sha256_hex(name)));
        }
        // A rotation can be undone only if the document uses the secret.
        self.shell.write("keys.yaml", "policies: { keys: { api_key: { keys_file: '${secret:key}' } } }");
        self.changes("site publish dist --name shop");
        self.shell.write("dist/index.html", "second");
        for line in [
            "site publish dist --name shop",
            "site rollback shop",
            "secret set key --file old.keys",
            "config apply keys.yaml --part keys",
            "secret set key --file new.keys",
            "secret undo key",
            "config remove --part keys",
            "service register --name api --address 127.0.0.1:3 --id a",
            "service heartbeat a",
            "service replace api 127.0.0.1:4",
            "service disable a",
            "service enable a",
        ] {
            self.changes(line);
        }
        for line in [
            "site list",
            "site get shop",
            "secret list",
            "secret get key",
            "service list",
            "service get a",
            "service wait a",
        ] {
            self.reads(line);
        }
        self.streams("service watch");
        for line in ["site delete shop", "secret delete key", "service deregister a"] {
            self.changes(line);
        }
    }

    fn check_consumers_and_bans(&mut self) {
        self.shell.write("consumers.txt", format!("other:{}\n", gogate_config::sha256_hex("key")));
        self.shell.write("blocklist.txt", "198.51.100.7\n");
        self.changes("consumer set acme --plan free");
        let [key, ban] = ["consumer key new acme", "ban add --network 203.0.113.7"]
            .map(|line| self.changes(line)["id"].as_str().unwrap().to_owned());
        for line in [
            "consumer list",
            "consumer get acme",
            "consumer plans",
            "consumer usage",
            "consumer key list acme",
            &format!("consumer key get acme {key}"),
            "ban list",
            &format!("ban get {ban}"),
        ] {
            self.reads(line);
        }
        for line in [
            "consumer import consumers.txt --plan free",
            "consumer credit acme --reset",
            &format!("consumer key set acme {key} --label a"),
            &format!("consumer key revoke acme {key}"),
            "consumer delete acme",
            "ban import blocklist.txt",
            &format!("ban remove {ban}"),
        ] {
            self.changes(line);
        }
    }

    fn check_certificates(&mut self) {
        self.shell.write("certificate.yaml", "acme: { domains: [localhost], directory: internal }");
        self.changes("certificate create local certificate.yaml");
        eventually(Duration::from_secs(30), "the certificate is issued", || {
            let certificate = self.shell.json("certificate get local");
            if certificate["state"] == "active" { Ok(()) } else { Err(certificate.to_string()) }
        });
        for line in [
            "certificate list",
            "certificate get local",
            "certificate root",
            "certificate export local --dir exported",
            "certificate account list",
            "certificate account get t --context accounts",
        ] {
            self.reads(line);
        }
        for line in [
            "certificate renew local",
            "certificate import exported",
            "certificate delete local",
            "certificate account import exported/privkey.pem --certificate local --context mock",
        ] {
            self.changes(line);
        }
    }

    fn check_cluster(&mut self) {
        for line in ["cluster status", "cluster get n1", "cluster backup backup"] {
            self.reads(line);
        }
        for line in [
            format!("cluster add {} --context mock", free_address()).as_str(),
            "cluster promote 2 --context mock",
            "cluster transfer-leader 2 --context mock",
            "cluster remove 2 --context mock",
            "cluster scale-down gogate --replicas 1",
            "cluster snapshot",
            "cluster upgrade --finish",
            "cluster restore backup --force",
            "cluster drain",
        ] {
            self.changes(line);
        }
    }

    fn check_recovery(&mut self) {
        let mut cluster = TestCluster::start(3);
        (0..3).for_each(|node| cluster.kill(node));
        let recover = format!("cluster recover --data-dir {}", cluster.data_dir(0).display());
        assert_eq!(self.reads(&recover)["recovered"], false);
        assert_eq!(self.reads(&format!("{recover} --confirm test"))["recovered"], true);
    }
}

fn check_every_command(format: &'static str) {
    let cluster = TestCluster::start(1);
    let shell = Shell::with_context_of(&cluster);
    let mocks = [MOCK_OBJECT, MOCK_ACCOUNTS].map(TestService::with_raw_response);
    for (name, mock) in ["mock", "accounts"].iter().zip(&mocks) {
        shell.ok(&format!("context create {name} --admin {}", mock.address));
    }
    shell.write("gateway.yaml", DOCUMENT);
    let mut check = FormatCheck { shell, format, unchecked: leaf_commands(&[]) };
    assert!(check.unchecked.contains("consumer key new"), "{:?}", check.unchecked);
    check.check_offline_commands();
    check.check_commands_without_a_result();
    check.check_document();
    check.check_services_secrets_and_sites();
    check.check_consumers_and_bans();
    check.check_certificates();
    check.check_cluster();
    check.check_recovery();
    assert!(check.unchecked.is_empty(), "add these commands to this test: {:?}", check.unchecked);
}

#[test]
fn every_command_honours_output_json() {
    check_every_command("json");
}

#[test]
fn every_command_honours_output_yaml() {
    check_every_command("yaml");
}
