# shellcheck shell=bash
# The released versions and their commits, oldest first. CHANGELOG.md has the same commits for users.

releases=(
    0.1.0=276e62b
    0.1.1=ce60775
    0.1.2=cfd8089
    0.1.3=64b48062
    0.1.4=a90f13be
    0.1.5=c3a34a0a
    0.1.6=5a51fd52
)
# shellcheck disable=SC2034 # For the scripts that source this file.
last_release=${releases[-1]%=*}

# Prints the commit of a version. Fails if it is not released, or if this clone lacks its history.
commit_of() {
    local release
    for release in "${releases[@]}"; do
        [[ ${release%=*} == "$1" ]] || continue
        git rev-parse --quiet --verify "${release#*=}^{commit}" && return
        echo "the commit ${release#*=} of Postrider $1 is missing; run: git fetch --unshallow" >&2
        return 1
    done
    echo "'$1' is not a release; these are: ${releases[*]%=*}" >&2
    return 1
}
