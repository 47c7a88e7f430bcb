#!/usr/bin/env bash
# notices.sh PROGRAM prints the licences and notices of Go and of each module that PROGRAM links.
# Run it in the source tree that PROGRAM was built from.
set -euo pipefail
export LC_ALL=C

# Prints a heading and the files that are named on standard input, relative to a directory.
section() {
	printf '\n======== %s\n' "$1"
	while read -r file; do
		printf '\n---- %s\n\n' "${file#./}"
		cat "$2/$file"
	done
}

echo "Holdfast contains the following software of others. The source of each module is available with"
echo "go mod download MODULE@VERSION."
printf '%s\n' LICENSE PATENTS | section "Go $(go env GOVERSION)" "$(go env GOROOT)"

go version -m "$1" | awk '$1 == "dep" {print $2}' |
	xargs go list -m -f '{{with or .Replace .}}{{.Path}}@{{.Version}} {{.Dir}}{{end}}' |
	while read -r module dir; do
		if ! files=$(cd "${dir:?$module is not downloaded}" && find . -name testdata -prune -o -type f ! -name '*.go' -print |
			grep -iE '/((un)?licen[cs]e|copying|copyright|notice|patents)([-_.][^/]*)?$' | sort); then
			echo "module $module has no licence file: find out its terms before you distribute it" >&2
			exit 1
		fi
		section "$module" "$dir" <<< "$files"
	done
