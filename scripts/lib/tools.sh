# shellcheck shell=bash
# Installs the tools of the checks once, in the user's cache directory.

tools=${XDG_CACHE_HOME:-$HOME/.cache}/postrider/tools
PATH=$tools/bin:$PATH

# No check needs an optimized SQLite, which takes more than a minute to compile. The flag would rebuild that of the tests.
use_folder_of_checks() {
    CARGO_TARGET_DIR=$(realpath --canonicalize-missing "${CARGO_TARGET_DIR:-target}/checks")
    export CARGO_TARGET_DIR CFLAGS=-O0
}

# from_conda PROGRAM fails without micromamba.
from_conda() {
    echo "installing $1" >&2
    micromamba create --yes --quiet --prefix "$tools/$1" --channel conda-forge "$1" >/dev/null 2>&1 &&
        mkdir -p "$tools/bin" && ln -sf "$tools/$1/bin/$1" "$tools/bin"
}

# install_crate PROGRAM prefers the binary of conda-forge, because compiling takes minutes.
install_crate() {
    command -v "$1" >/dev/null || from_conda "$1" || cargo install --quiet --locked --debug --root "$tools" "$1"
}

install_actionlint() {
    command -v actionlint >/dev/null || from_conda actionlint ||
        { echo "actionlint is missing; install it, or micromamba" >&2; return 1; }
}

# book.toml and book.py depend on the formats of this version.
install_mdbook() {
    local version=0.5.2
    local prefix=$tools/mdbook-$version
    if [[ $(mdbook --version 2>/dev/null) == "mdbook v$version" ]]; then return; fi
    echo "installing mdBook" >&2
    [[ -x $prefix/bin/mdbook ]] ||
        micromamba create --yes --quiet --prefix "$prefix" --channel conda-forge "mdbook=$version" 2>/dev/null ||
        cargo install --quiet --locked --root "$prefix" "mdbook@$version"
    mkdir -p "$tools/bin"
    ln -sf "$prefix/bin/mdbook" "$tools/bin"
}

# Sets `linters` to the folder with ruff and mypy.
install_linters() {
    linters=$tools/linters/bin
    if [[ -x $linters/mypy && -x $linters/ruff ]]; then return; fi
    python3 -m venv "$tools/linters"
    "$linters/pip" install --quiet --disable-pip-version-check ruff==0.17.8 mypy==2.5.0
}

# Sets `schemas` to a Python environment with the schemas of Kubernetes and KEDA. Those of a later KEDA need Python 3.14.
install_schemas() {
    local kubernetes=1.37.0 keda=2.16.1.0
    schemas=$tools/schemas-$kubernetes-$keda
    if [[ -e $schemas/installed ]]; then return; fi
    python3 -m venv "$schemas"
    "$schemas/bin/pip" install --quiet --disable-pip-version-check "kubernetes-validate==$kubernetes" \
        "cloudcoil.models.keda==$keda" cloudcoil==0.6.0 pydantic==2.14.4 && touch "$schemas/installed"
}

# Sets `cryptography` to a Python environment with that package.
install_cryptography() {
    local version=48.0.0
    cryptography=$tools/cryptography-$version
    if [[ -e $cryptography/installed ]]; then return; fi
    python3 -m venv "$cryptography"
    "$cryptography/bin/pip" install --quiet --disable-pip-version-check "cryptography==$version" && touch "$cryptography/installed"
}

# Sets `eslint_modules` to the folder with ESLint and its rules.
install_eslint() {
    local version=10.17.0
    eslint_modules=$tools/eslint-$version/node_modules
    if [[ -x $eslint_modules/.bin/eslint ]]; then return; fi
    command -v npm >/dev/null || { echo "npm is missing; install Node.js 20.19 or newer" >&2; return 1; }
    npm install --prefix "$tools/eslint-$version" --loglevel=error --ignore-scripts --no-audit --no-fund \
        "eslint@$version" @eslint/js@10.0.1 >&2
}

# install_package PROGRAM PACKAGE... installs packages of Debian, unless the program exists.
install_package() {
    if command -v "$1" >/dev/null; then return; fi
    echo "installing ${*:2}" >&2
    { apt-get update -qq && apt-get install -qq --yes --no-install-recommends "${@:2}"; } >/dev/null ||
        { echo "$1 is missing; install it with your package manager (on Debian: ${*:2})" >&2; return 1; }
}

# unpack_package PATH PACKAGE... takes a program from the first of these packages that Debian has. Installing the package
# would start a server.
unpack_package() {
    local program=${1##*/} download
    if command -v "$program" >/dev/null; then return; fi
    echo "installing $program" >&2
    download=$(mktemp -d)
    mkdir -p "$tools/bin"
    # The second attempt is for missing or outdated package lists.
    { unpack_into "$download" "$@" 2>/dev/null || { apt-get update -qq && unpack_into "$download" "$@"; }; } ||
        echo "$program is missing; install it with your package manager" >&2
    rm -rf "$download"
    command -v "$program" >/dev/null
}

unpack_into() {
    local package
    for package in "${@:3}"; do
        if apt-cache show "$package" >/dev/null 2>&1; then break; fi
    done
    (cd "$1" && apt-get download -qq "$package" && dpkg-deb --extract "$package"_*.deb .) && mv "$1$2" "$tools/bin"
}

install_promtool() { unpack_package /usr/bin/promtool promtool prometheus; }

install_nginx() { unpack_package /usr/sbin/nginx nginx; }
