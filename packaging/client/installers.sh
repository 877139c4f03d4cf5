#!/bin/sh
# Writes the install script and the Homebrew formula for the archives in DIST, with their checksums.
# URL is the address of the directory in which the archives are published.
#
#   packaging/client/installers.sh DIST VERSION URL
set -eu
here=$(cd "$(dirname "$0")" && pwd)
version=$2 url=${3%/}
case $url in
  *[!A-Za-z0-9._~:/@%+=-]*) echo "error: the release URL \`$url\` has a character that must be percent-encoded" >&2; exit 1 ;;
  https://* | file:///*) ;;
  *) echo "error: the release URL \`$url\` must start with https:// or file:///" >&2; exit 1 ;;
esac
cd "$1"
checksums=$(find . -maxdepth 1 \( -name "tow-$version-*.tar.gz" -o -name "towline-$version-*.tar.xz" \) -printf '%f\n' |
  sort | xargs -r sha256sum)

# fill TEMPLATE: prints a template, with standard input in place of its line `@ARCHIVES@`.
fill() { sed -e "s|@VERSION@|$version|; s|@URL@|$url|" -e '/^@ARCHIVES@$/{r /dev/stdin' -e 'd;}' "$here/$1"; }

echo "$checksums" | fill install.sh >install.sh
chmod 755 install.sh

# formula_block SYSTEM PROCESSOR ARCHITECTURE
formula_block() {
  file=tow-$version-$3-$1.tar.gz
  [ -e "$file" ] || return 0
  printf '    on_%s do\n      url "%s"\n      sha256 "%s"\n    end\n' "$2" "$url/$file" "$(sha256sum <"$file" | cut -c 1-64)"
}
for system in macos linux; do
  printf '  on_%s do\n' "$system"
  [ "$system" != macos ] || printf '    depends_on macos: :monterey\n\n'
  formula_block "$system" arm aarch64
  formula_block "$system" intel x86_64
  printf '  end\n\n'
done | fill tow.rb >tow.rb
