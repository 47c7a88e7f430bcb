#!/usr/bin/env bash
# Generates Go code and the OpenAPI description from the .proto files. Run it with make proto.
# usage: api/proto/generate.sh DIR, in the root of the repository. The files are written to their paths below DIR.
set -euo pipefail
out=$1
module=github.com/holdfastdb/holdfast
tools=$PWD/bin/protoc

if ! command -v protoc > /dev/null; then
	echo "protoc is missing: install the Debian packages protobuf-compiler and libprotobuf-dev" >&2
	exit 1
fi
# The generators put their version into the files. Without -buildvcs=false, ours would put the commit there.
go build -buildvcs=false -o "$tools/" ./api/proto/googleapi ./api/proto/vtproto \
	google.golang.org/protobuf/cmd/protoc-gen-go github.com/grpc-ecosystem/grpc-gateway/v2/protoc-gen-grpc-gateway
GOBIN=$tools go install google.golang.org/grpc/cmd/protoc-gen-go-grpc@v1.6.2
GOBIN=$tools go install github.com/grpc-ecosystem/grpc-gateway/v2/protoc-gen-openapiv2@v2.33.0
"$tools/googleapi" "$tools/googleapi.binpb"

mkdir -p "$out/api/openapi"
# A file that is no longer generated must not stay behind.
find "$out" \( -name '*.pb.go' -o -name '*.pb.gw.go' \) -delete
mapfile -t files < <(cd api/proto && LC_ALL=C ls holdfast/v1/*.proto holdfast/*/v1/*.proto)
PATH=$tools:$PATH protoc -I api/proto --descriptor_set_in="$tools/googleapi.binpb" \
	--go_out="$out" --go_opt=module=$module \
	--go-grpc_out="$out" --go-grpc_opt=module=$module \
	--grpc-gateway_out="$out" --grpc-gateway_opt=module=$module \
	--plugin=protoc-gen-vtproto="$tools/vtproto" --vtproto_out="$out" --vtproto_opt=module=$module \
	--openapiv2_out="$out/api/openapi" \
	--openapiv2_opt=allow_merge=true,merge_file_name=holdfast,json_names_for_fields=false \
	"${files[@]}"
