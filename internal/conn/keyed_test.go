package conn_test

import (
	"errors"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"

	keyspb "github.com/holdfastdb/holdfast/api/pb/admin/keys"
	filespb "github.com/holdfastdb/holdfast/api/pb/files"
	"github.com/holdfastdb/holdfast/api/pb/options"
	"github.com/holdfastdb/holdfast/internal/conn"
	"github.com/holdfastdb/holdfast/internal/conn/fake"
)

var errLost = status.Error(codes.DeadlineExceeded, "lost")

// attemptsOf calls a method whose first attempts fail with the given errors. It returns the idempotency key and TTL of each
// attempt, separated by a space. The caller's context already has a key, as in a proxy that forwards its own request's headers.
func attemptsOf(t *testing.T, method string, failures []error, opts ...grpc.CallOption) (headers []string, err error) {
	serve := func(_ any, st grpc.ServerStream) error {
		md, _ := metadata.FromIncomingContext(st.Context())
		headers = append(headers, strings.Join(slices.Concat(md.Get(options.HeaderKey), md.Get(options.HeaderTTL)), " "))
		if len(headers) <= len(failures) {
			return failures[len(headers)-1]
		}
		return st.SendMsg(&emptypb.Empty{})
	}

	f := fake.New(t, "n1")
	f.Nodes["n1"].Stop()
	f.Add("n1", grpc.UnknownServiceHandler(serve))

	ctx := conn.WithHeader(t.Context(), options.HeaderKey, "forwarded")
	err = connect(f, 0).Conn().(*conn.Conn).Retrying().Invoke(ctx, method, &emptypb.Empty{}, &emptypb.Empty{}, opts...)
	return headers, err
}

// The first attempt may still be pending on its node. Without an idempotency key, it could execute late and overwrite a write that the
// caller makes after the retry has succeeded.
func TestWriteIsRetriedWithOneShortLivedKey(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		got, err := attemptsOf(t, filespb.Files_PutSpace_FullMethodName, []error{errLost})
		if err != nil || len(got) != 2 || got[0] != got[1] || !strings.HasSuffix(got[0], " 300") || strings.Contains(got[0], "forwarded") {
			t.Errorf("got the attempts %q and %v, want the same new key with a TTL of 300 twice", got, err)
		}
	})
}

func TestCallIsRetriedAsItsMethodDeclares(t *testing.T) {
	for name, tt := range map[string]struct {
		method  string
		key     string
		want    []string
		wantErr error
	}{
		"a write with the user's key": {filespb.Files_PutSpace_FullMethodName, "order-17", []string{"order-17", "order-17"}, nil},
		"a read":                      {filespb.Files_GetSpace_FullMethodName, "", []string{"", ""}, nil},
		"a write that rejects keys":   {keyspb.Keys_CreateKey_FullMethodName, "", []string{""}, conn.ErrOutcomeUnknown},
	} {
		synctest.Test(t, func(t *testing.T) {
			got, err := attemptsOf(t, tt.method, []error{errLost}, conn.WithKey(tt.key))
			if !slices.Equal(got, tt.want) || !errors.Is(err, tt.wantErr) {
				t.Errorf("%s: got the attempts %q and %v, want %q and %v", name, got, err, tt.want, tt.wantErr)
			}
		})
	}
}

// A node does not record such a rejection, so it cannot stop the first attempt.
func TestExhaustedAfterALostAttemptIsAnUnknownOutcome(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		exhausted := fake.CallError(t, codes.ResourceExhausted, "EXHAUSTED")
		if _, err := attemptsOf(t, filespb.Files_PutSpace_FullMethodName, []error{errLost, exhausted}); !errors.Is(err, conn.ErrOutcomeUnknown) {
			t.Errorf("got %v, want an unknown outcome", err)
		}
	})
}
