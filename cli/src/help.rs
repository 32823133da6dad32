//! Groups commands by task in `trimtab --help`, since clap only supports headings for flags.

use clap::Command;

/// The most common commands, which are listed with their descriptions.
const PRIMARY_COMMANDS: &[&str] = &[
    "demo", "run", "xds", "check", "status", "console", "rollout", "rollback", "teardown",
];

/// The remaining commands, grouped by task and listed by name only.
const COMMAND_GROUPS: &[(&str, &str)] = &[
    (
        "Manage traffic:",
        "canary, bake, switch, shift, rules, policy, instance",
    ),
    ("Inspect:", "services, history, resolve, watch"),
    ("Add instances:", "register, wait, source, link"),
    (
        "Run the registry:",
        "serve, cluster, cert, auth, snapshot, reroute, forget",
    ),
    ("For scripts:", "exit-codes, completions"),
];

/// Width of the title column for [`COMMAND_GROUPS`].
const TITLE_WIDTH: usize = 21;

/// Sets the top-level help template.
///
/// Global options are omitted so that the help fits on one screen. Each subcommand's help lists
/// them.
pub(crate) fn with_groups(command: Command) -> Command {
    let styles = command.get_styles();
    let heading = styles.get_header();
    let literal = styles.get_literal();

    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n\n".to_owned();
    for subcommand in PRIMARY_COMMANDS
        .iter()
        .filter_map(|name| command.find_subcommand(name))
    {
        let name = subcommand.get_name();
        let about = subcommand.get_about().unwrap_or_default();
        template += &format!("  {literal}{name:<10}{literal:#}{about}\n");
    }

    template += "\n";
    for (title, names) in COMMAND_GROUPS {
        let padding = " ".repeat(TITLE_WIDTH - title.len());
        template += &format!("{heading}{title}{heading:#}{padding}{names}\n");
    }

    template += "\nAdd --help to a command to see its options and examples.";
    command.help_template(template)
}
