//! Groups the commands by task in `trimtab --help`. clap has headings only for flags.

use clap::Command;

const GROUPS: &[(&str, &str)] = &[
    ("Ship a release", "rollout rollback teardown"),
    ("Move calls by hand", "canary switch shift rules policy"),
    (
        "Inspect",
        "status check console services history resolve watch",
    ),
    ("Connect programs", "run register wait instance source xds"),
    (
        "Run the registry",
        "serve cluster cert auth snapshot reroute forget",
    ),
    ("Other", "demo completions man"),
];

pub(crate) fn with_groups(command: Command) -> Command {
    let styles = command.get_styles();
    let (heading, literal) = (styles.get_header(), styles.get_literal());
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (title, names) in GROUPS {
        template += &format!("\n{heading}{title}:{heading:#}\n");
        for verb in names
            .split(' ')
            .filter_map(|name| command.find_subcommand(name))
        {
            let (name, about) = (verb.get_name(), verb.get_about().unwrap_or_default());
            template += &format!("  {literal}{name:<13}{literal:#}{about}\n");
        }
    }
    template += &format!("\n{heading}Options:{heading:#}\n{{options}}{{after-help}}");
    command.help_template(template)
}
