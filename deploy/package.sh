#!/usr/bin/env bash
# package.sh DIR packages each binary DIR/OS_ARCH/holdfast, and writes DIR/SHA256SUMS. make release calls it.
set -euo pipefail
umask 022
out=$(cd "${1:?usage: package.sh DIR}" && pwd)
cd "$(dirname "$0")/.."
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

debian() {
	local from=$1 arch=$2 root=$work/$2 doc=$work/$2/usr/share/doc/holdfast
	mkdir -p "$root"/{DEBIAN,etc/holdfast,usr/bin,usr/lib/systemd/system} "$doc"
	install -m 755 "$from/holdfast" "$root/usr/bin"
	install -m 644 "$from"/{NOTICES.txt,CHANGELOG.md} "$doc"
	install -m 644 deploy/holdfast.service "$root/usr/lib/systemd/system"
	install -m 644 deploy/debian/holdfast.yaml "$root/etc/holdfast"
	install -m 755 deploy/debian/{postinst,prerm,postrm} "$root/DEBIAN"
	echo /etc/holdfast/holdfast.yaml > "$root/DEBIAN/conffiles"
	{
		cat deploy/debian/control
		# With ~, dpkg sorts a prerelease before its release.
		echo "Version: $(tr - '~' <<< "$version")"
		echo "Architecture: $arch"
		echo "Installed-Size: $(du -sk "$root" | cut -f 1)"
	} > "$root/DEBIAN/control"
	dpkg-deb --root-owner-group -Zgzip -z6 --build "$root" "$out/holdfast_${version}_$arch.deb"
}

have() {
	command -v "$1" > /dev/null || { echo "$1 is not installed: no $2"; false; }
}

for program in "$out"/*_*/holdfast; do
	from=$(dirname "$program")
	platform=$(basename "$from")
	# Go derives the version from git. Image tags cannot contain the + of +dirty.
	version=$(go version -m "$program" | awk '$1 == "mod" {print $3}' | sed 's/^v//; s/+/-/; s/(devel)/0.0.0-devel/')
	chmod 755 "$program"
	deploy/notices.sh "$program" > "$from/NOTICES.txt"
	install -m 644 CHANGELOG.md "$from"
	tar --owner 0 --group 0 -czf "$out/holdfast_${version}_$platform.tar.gz" -C "$from" holdfast NOTICES.txt CHANGELOG.md
	if [[ $platform = linux_* ]] && have dpkg-deb "Debian package"; then
		debian "$from" "${platform#linux_}"
	fi
done
if have helm "chart archive"; then
	helm package deploy/helm/holdfast --version "$version" --app-version "$version" --destination "$out"
fi
cd "$out"
if command -v sha256sum > /dev/null; then sha256sum holdfast*; else shasum -a 256 holdfast*; fi > SHA256SUMS
