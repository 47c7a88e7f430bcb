package rpc

import (
	"errors"
	"io"
	"strings"
	"testing"

	"github.com/grpc-ecosystem/grpc-gateway/v2/runtime"

	limitspb "github.com/holdfastdb/holdfast/api/pb/limits"
)

func TestBodyMustBeOneJSONValue(t *testing.T) {
	for text, valid := range map[string]bool{
		`{"client_id":"a"}`: true, "{} \n\t": true, `{} {}`: false, `{}}`: false, `{}]`: false, `{}x`: false, `{}"`: false, `{},`: false,
	} {
		err := jsonBody{&runtime.JSONPb{}}.NewDecoder(strings.NewReader(text)).Decode(&limitspb.CheckRequest{})
		if (err == nil) != valid || errors.Is(err, io.EOF) {
			t.Errorf("%q: got error %v, want valid %v", text, err, valid)
		}
	}
}
