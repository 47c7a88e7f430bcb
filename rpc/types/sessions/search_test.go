package sessions

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
)

func TestSearchReturnsTotalOnlyIfNoScanIsNeeded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newTestCluster(t, nil)
		defer c.Close()

		for i, user := range users(9) {
			c.login(user, func(req *pb.CreateSessionRequest) { req.Type = []string{"web", "api"}[i%2] })
		}

		const none = -1
		for req, want := range map[*pb.SearchSessionsRequest]float64{
			{PageSize: 1}: 9, {Type: "api"}: 4, {Type: "mobile"}: 0, {UserId: "ann"}: none, {Type: "web", Suspicious: true}: none,
		} {
			m, err := c.Search(t.Context(), req)
			if err != nil || (m.Total == nil) != (want == none) || m.GetTotal() != max(want, 0) {
				t.Errorf("%v: got %v, %v; want the total %v", req, m, err, want)
			}
		}
	})
}

func TestSearchFindsEachMatchingSessionOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newTestCluster(t, nil)
		defer c.Close()

		var old, annIDs []string
		for _, user := range users(3 * scanPageSize) {
			old = append(old, c.login(user).SessionId)
		}

		time.Sleep(time.Minute)
		middle := timestamppb.Now()

		for range 5 {
			login := c.login("ann", func(req *pb.CreateSessionRequest) {
				req.Login = "sso"
				req.Service = "shop"
				req.Impersonator = "bob"
				req.Ip = "192.0.2.1"
			})
			if annIDs = append(annIDs, login.SessionId); len(annIDs) == 1 {
				c.invalidReason(login.Token, func(req *pb.ValidateSessionRequest) { req.Ip = "198.51.100.1" })
			}
		}

		time.Sleep(time.Minute)
		check := func(req *pb.SearchSessionsRequest, want []string) {
			t.Helper()
			var got []string
			for more := true; more; more = req.PageToken != "" {
				m, err := c.Search(t.Context(), req)
				if err != nil || len(m.Sessions) > int(req.PageSize) {
					t.Fatalf("%v: got %d sessions, error %v", req, len(m.GetSessions()), err)
				}

				for _, s := range m.Sessions {
					got = append(got, s.SessionId)
				}
				req.PageToken = m.NextPageToken
			}

			if slices.Sort(got); !slices.Equal(got, slices.Sorted(slices.Values(want))) {
				t.Errorf("%v: got %d sessions, which differ from the %d wanted", req, len(got), len(want))
			}
		}

		for _, pause := range []time.Duration{0, maxScanTime} {
			c.sessions.node = &slowNode{testCluster: c, pause: pause}
			check(&pb.SearchSessionsRequest{PageSize: 100, CreatedBefore: middle}, old)
			check(&pb.SearchSessionsRequest{PageSize: 2, CreatedAfter: middle}, annIDs)
			check(&pb.SearchSessionsRequest{PageSize: 2, UserId: "ann"}, annIDs)
			check(&pb.SearchSessionsRequest{PageSize: 2, UserId: "nobody"}, nil)
			check(&pb.SearchSessionsRequest{PageSize: 1, Service: "shop"}, annIDs)
			check(&pb.SearchSessionsRequest{PageSize: 5, Impersonated: true}, annIDs)
			check(&pb.SearchSessionsRequest{PageSize: 5, Suspicious: true}, annIDs[:1])
		}

		c.sessions.node = &slowNode{testCluster: c}
		if _, err := c.RevokeMatching(t.Context(), &pb.RevokeMatchingRequest{CreatedBefore: middle}); err != nil {
			t.Fatal(err)
		}

		check(&pb.SearchSessionsRequest{PageSize: 100}, annIDs)
	})
}
