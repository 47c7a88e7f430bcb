#!/usr/bin/env bash
# Tests one data type in all layers. Run it with make test-type T=queues.
#
# A data type has its own packages, and test files in shared packages. Such a file has the type in its name, in the
# singular or the plural: queues_test.go, benchqueue_test.go.
set -euo pipefail
cd "$(dirname "$0")/.."
type=${1:-}
read -r -a go_test <<< "${GO_TEST:-go test -short}"

if [[ ! $type =~ ^[a-z]+$ ]] || [ ! -d "fsm/types/$type" ]; then
	echo "usage: make test-type T=TYPE, with one of: $(cd fsm/types && echo *)" >&2
	exit 2
fi

own="/(types|client|api/pb|internal/protocol)/$type(/|\$)"
packages=$(go list ./... | grep -E "$own")
others=$(go list -f '{{.Dir}}' ./... | grep -Ev '/(types|client|api/pb|internal/protocol)/')
# shellcheck disable=SC2086 # import paths have no spaces
"${go_test[@]}" $packages &
own_tests=$!

# The tests in these files are selected by their names. The short simulation checks every type against its model.
tests=TestAllDataTypesKeepTheirPromisesInAShortSimulation
shared=(./cluster-tests/sim)
while read -r dir; do
	for file in "$dir"/*"${type%s}"*_test.go; do
		if [ -f "$file" ]; then
			shared+=("$dir")
			tests+=$(sed -nE 's/^func (Test[A-Za-z0-9_]+).*/|\1/p' "$file" | tr -d '\n')
		fi
	done
done <<< "$others"

failed=0
"${go_test[@]}" -run "^($tests)\$" "${shared[@]}" || failed=1
"${go_test[@]}" -run "^TestConformance\$/^$type\$|^TestOperations" ./rpc/all/conformance || failed=1
"${go_test[@]}" -run 'Pure|EveryLayer' . || failed=1
wait "$own_tests" || failed=1
exit "$failed"
