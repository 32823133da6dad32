//! Tests for `trimtab rules`, and for how other commands display rules.

use serde_json::json;

use crate::process::start_registry;

#[test]
fn rules_are_set_listed_and_removed() {
    let registry = start_registry();
    let _old = registry.register("catalog", "v1", "a", "127.0.0.1:9001");
    let _new = registry.register("catalog", "v2", "b", "127.0.0.1:9002");
    let run = |line: &str| registry.run(&line.split(' ').collect::<Vec<_>>());
    let print = |line: &str| {
        let done = run(line);
        assert_eq!(done.code, Some(0), "{line}: {}", done.stderr);
        done.stdout
    };

    print("rules catalog --header X-Tester=alice --to v1 --wait");
    print("rules catalog --cookie user=qa-* --to v2 --fallback");
    print("rules catalog --path-prefix /beta/ --to v2 --first");
    print("rules catalog --header x-tester=alice --to v2");
    print("rules catalog --clear --dry-run");
    let rules = "\
rule 1: path-prefix /beta/ to v2
rule 2: header x-tester=alice to v2
rule 3: cookie user=qa-* to v2 with fallback
";
    for command in ["rules catalog", "status catalog", "resolve catalog"] {
        let printed = print(command);
        assert!(printed.contains(rules), "{printed}");
    }
    let header = json!({"header": {"name": "x-tester", "value": {"exact": "alice"}}});
    assert_eq!(
        registry.json(&["rules", "catalog"])["rules"][1],
        json!({"condition": header, "group": "v2", "fallback": false})
    );

    assert_eq!(
        print("rules catalog --path-prefix /beta/ --remove"),
        "\
SERVICE  RULE                                  BEFORE  AFTER
catalog  header x-tester=alice to v2                2      1
catalog  cookie user=qa-* to v2 with fallback       3      2
catalog  path-prefix /beta/ to v2                   1      -
"
    );
    let history = print("history catalog --limit 1");
    let removal = "rules: rule path-prefix /beta/ to v2 -> no such rule";
    assert!(history.contains(removal), "{history}");
    let again = run("rules catalog --path-prefix /beta/ --remove");
    assert!(again.stderr.contains("has no rule for"), "{}", again.stderr);
    let stderr = run("rules catalog --path-prefix /beta/ --remove --output=json").stderr;
    assert!(
        stderr.contains(r#"{"warning":"catalog has no rule"#),
        "{stderr}"
    );

    print("rollback catalog v2");
    assert!(print("rules catalog").contains("no rules"));
    for (flags, code, output) in [
        ("--header x-beta --to v2", 1, "--redeploy"),
        (
            "--header host=a --to v1",
            2,
            "--header must not be a reserved header",
        ),
        (
            "--header x-request-id --to v1",
            2,
            "must not be a reserved header",
        ),
        ("--header x-beta", 2, "--to"),
        ("--to v1", 2, "--header"),
        ("--header a --cookie b --to v1", 2, "cannot be used with"),
        ("--header a --remove --fallback", 2, "cannot be used with"),
    ] {
        let rejected = run(&format!("rules catalog {flags}"));
        assert_eq!(rejected.code, Some(code), "{flags}: {}", rejected.stderr);
        assert!(
            rejected.stderr.contains(output),
            "{flags}: {}",
            rejected.stderr
        );
    }
    let retried = run("rules catalog --header x-beta --to v2 --redeploy");
    assert_eq!(retried.code, Some(0), "{}", retried.stderr);
    assert!(
        retried.stderr.contains("fallback traffic"),
        "{}",
        retried.stderr
    );
    print("rollback catalog v2");
    run("switch catalog v2 --output=json").assert_error(1, "rejected");
}
