# Functions that install a program unless it is on the PATH, and end the script if that fails.
# The first argument is the program, and the second its package.

tools="${XDG_CACHE_HOME:-$HOME/.cache}/fluvial-ci"
has_package_lists=false

is_installed() {
  command -v "$1" >/dev/null
}

fail_installation() {
  echo "CI needs $1, but could not install $2 from $3. Install it, and run CI again." >&2
  exit 1
}

install_from_debian() {
  is_installed "$1" && return
  if ! "$has_package_lists"; then
    apt-get update -qq || true # one failed source need not be that of the package
    has_package_lists=true
  fi
  DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "$2" >/dev/null \
    && is_installed "$1" || fail_installation "$1" "$2" Debian
}

create_environment() {
  micromamba create --yes --quiet --prefix "$tools-$1" --channel conda-forge "${@:2}" \
    || fail_installation "$1" "$2" "conda-forge with micromamba"
}

install_from_conda_forge() {
  export PATH="$PATH:$tools-$1/bin"
  is_installed "$1" || create_environment "$1" "$2"
  is_installed "$1" || fail_installation "$1" "$2" conda-forge
}
