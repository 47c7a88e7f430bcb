package bench

import (
	"context"
	"errors"
	"fmt"
	"strconv"

	corepb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/links"
	"github.com/holdfastdb/holdfast/internal/load"
)

func createBenchLink(ctx context.Context, cl *client.Client, user string, key int) (*links.Link, error) {
	return cl.Links().Create(ctx, "https://example.com/articles/"+strconv.Itoa(key), &links.CreateOptions{UserID: user})
}

func eraseLinks(ctx context.Context, cl *client.Client, user string) error {
	if _, err := cl.Links().EraseUser(ctx, user); err != nil {
		return fmt.Errorf("delete the benchmark's links, which belong to user %s: %w", user, err)
	}
	return nil
}

// benchLinkCreate creates links with random codes. The workload's key selects the target URL.
func benchLinkCreate(_ context.Context, cl *client.Client, r *benchRun) (load.OpFunc, func(context.Context) error, error) {
	user := userNames(1)[0]
	return func(ctx context.Context, caller, key int) error {
		_, err := createBenchLink(ctx, r.clientOf(caller), user, key)
		return err
	}, func(ctx context.Context) error { return eraseLinks(ctx, cl, user) }, nil
}

// benchRedirect creates short links and then measures HTTP requests to them. The clients are spread over the HTTP ports of all nodes.
func benchRedirect(ctx context.Context, cl *client.Client, r *benchRun) (load.OpFunc, func(context.Context) error, error) {
	status, err := corepb.NewClusterClient(cl.Conn()).Status(ctx, &corepb.ClusterStatusRequest{})
	if err != nil {
		return nil, nil, err
	}

	var addrs []string
	for _, n := range status.Nodes {
		if n.State == "up" && n.HttpAddr != "" {
			addrs = append(addrs, n.HttpAddr)
		}
	}

	if len(addrs) == 0 {
		return nil, nil, errors.New("no node with an HTTP port is up: see holdfast cluster status")
	}

	user := userNames(1)[0]
	codes := make([]string, r.keys)
	err = forEachConcurrently(ctx, r.keys, func(ctx context.Context, i int) error {
		l, err := createBenchLink(ctx, cl, user, i)
		if err != nil {
			return err
		}

		codes[i] = l.ShortCode
		return nil
	})
	if err != nil {
		return nil, nil, errors.Join(fmt.Errorf("create the benchmark's links: %w", err), eraseLinks(context.WithoutCancel(ctx), cl, user))
	}

	visit, stop := load.Redirects(addrs, codes, r.clients, r.tls)
	return visit, func(ctx context.Context) error {
		stop()
		return eraseLinks(ctx, cl, user)
	}, nil
}
