#!/usr/bin/env bash
# Generates Go code and the OpenAPI description from the .proto files. Run it with make proto.
# With --check, it changes nothing, and fails if the generated files in the repository are not current.
set -euo pipefail
cd "$(dirname "$0")/../.."
module=github.com/holdfastdb/holdfast
tools=$PWD/bin/protoc

if ! command -v protoc > /dev/null; then
	echo "protoc is missing: install the Debian packages protobuf-compiler and libprotobuf-dev" >&2
	exit 1
fi
# The generators put their version into the files. Without -buildvcs=false, ours would put the commit there.
go build -buildvcs=false -o "$tools/" ./api/proto/googleapi ./api/proto/vtproto google.golang.org/protobuf/cmd/protoc-gen-go
GOBIN=$tools go install google.golang.org/grpc/cmd/protoc-gen-go-grpc@v1.6.2
GOBIN=$tools go install github.com/grpc-ecosystem/grpc-gateway/v2/protoc-gen-openapiv2@v2.33.0
"$tools/googleapi" "$tools/googleapi.binpb"

# The old files stay until protoc has succeeded.
out=$(mktemp -d)
trap 'rm -r "$out"' EXIT
mkdir -p "$out/api/openapi"
export LC_ALL=C # the order of the files decides the order in the description
(
	cd api/proto
	PATH=$tools:$PATH protoc -I . --descriptor_set_in="$tools/googleapi.binpb" \
		--go_out="$out" --go_opt=module=$module \
		--go-grpc_out="$out" --go-grpc_opt=module=$module \
		--plugin=protoc-gen-vtproto="$tools/vtproto" --vtproto_out="$out" --vtproto_opt=module=$module \
		--openapiv2_out="$out/api/openapi" \
		--openapiv2_opt=allow_merge=true,merge_file_name=holdfast,json_names_for_fields=false \
		$(find holdfast -name '*.proto' | sort)
)

# REST returns null for a time that is not set, and the generator has no option that says so for all fields.
description=$out/api/openapi/holdfast.swagger.json
sed 's/"format": "date-time"/&, "x-nullable": true/' "$description" > "$out/nullable"
mv "$out/nullable" "$description"

# generated runs a find action on the generated files below the current folder.
generated() { find api fsm \( -name '*.pb.go' -o -name '*.swagger.json' \) "$@"; }
if [ "${1:-}" = --check ]; then
	if ! diff <(generated -exec cksum {} + | sort -k 3) <(cd "$out" && generated -exec cksum {} + | sort -k 3); then
		echo "the generated code is not current: run make proto" >&2
		exit 1
	fi
else
	generated -delete # a file that is no longer generated must not stay behind
	cp -R "$out/api" "$out/fsm" .
fi
