# shellcheck shell=bash
# What deploy/release and the scripts of this directory share. `work` is a directory that is removed at the end.

# The same commit gives the same packages: no file depends on the clock, the user or the language.
export LC_ALL=C
umask 022
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git -C "$(dirname "${BASH_SOURCE[0]}")" log -1 --format=%ct)}
export SOURCE_DATE_EPOCH

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

fail() {
  printf 'error: %s\n' "$*" >&2
  exit 1
}

# usage: need HOW_TO_INSTALL COMMAND...
need() {
  local command
  for command in "${@:2}"; do
    command -v "$command" >/dev/null || fail "$command is missing. Install it: $1"
  done
}

# tar, with a fixed order, time and owner.
pack() {
  tar --format=gnu --sort=name --mtime="@$SOURCE_DATE_EPOCH" --numeric-owner --owner=0 --group=0 "$@"
}

version_of() {
  "$1" --version | cut -d ' ' -f 2
}

# The processor of this machine, as Debian and OCI name it.
architecture() {
  case $(uname -m) in
    x86_64) echo amd64 ;;
    aarch64) echo arm64 ;;
    *) fail "there are no packages for $(uname -m), only for x86_64 and aarch64" ;;
  esac
}
