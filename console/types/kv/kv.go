// Package kv is the console's section for key-value entries.
//
// Keys and values are often session secrets. The section therefore sends keys in forms rather than in links, keeps both out of the
// messages that the browser stores, shows a value only on request, and takes no part in the global search.
package kv

import (
	"embed"
	"encoding/base64"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/kv"
	"github.com/holdfastdb/holdfast/console/ui/form"
	"github.com/holdfastdb/holdfast/console/ui/page"
	"github.com/holdfastdb/holdfast/internal/bytesize"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/kv"
)

//go:embed *.html
var templates embed.FS

const pageSize = 50

// Section returns the console's pages and actions for key-value entries.
func Section() page.Section {
	return page.Section{
		Title: "Key-value", Area: kv.Area, Templates: templates,
		Views: []page.View{{Path: "kv", Title: "Key-value entries", Template: "kv", Live: page.EverySecond, Load: list}},
		Actions: []page.Action{
			{Path: "kv-show", Do: show},
			{Path: "kv-set", Do: set},
			{Path: "kv-delete", Plan: planRemove, Do: remove},
			{Path: "kv-quota", Do: setQuota},
		},
	}
}

type listData struct {
	List *pb.ListResponse
	// Usage is nil if the viewer may read only some keys.
	Usage *pb.Usage
}

func list(r *page.Request) (any, error) {
	r.Expensive = true // a list reads the values too

	var data listData
	client := pb.NewKVClient(r.Conn)
	if r.Principal.MayAll(access.Read, kv.Area, "") {
		r.Go("Usage", page.Into(&data.Usage, client.GetUsage, &pb.GetUsageRequest{}))
	}

	r.GoRequired(page.Into(&data.List, client.List, &pb.ListRequest{Prefix: r.Text("prefix"), PageSize: pageSize, PageToken: r.Get("cursor")}))
	err := r.Wait()
	return data, err
}

// shownValue is the result of the action that reveals a value.
type shownValue struct {
	Key, Text string
	IsBase64  bool
}

// show reveals a value. It calls List, because the audit log does not record Get.
func show(r *page.Request) (page.Done, error) {
	key := r.Text("key")
	resp, err := pb.NewKVClient(r.Conn).List(r.Context(), &pb.ListRequest{Prefix: key, PageSize: 1})
	if err != nil {
		return page.Done{}, err
	}
	if len(resp.Entries) == 0 || resp.Entries[0].Key != key {
		return page.Done{}, serve.Errorf(serve.NotFound, "the entry has expired or was deleted")
	}

	entry := resp.Entries[0]
	if entry.Value == nil {
		return page.Done{Show: shownValue{Key: key, Text: base64.StdEncoding.EncodeToString(entry.BinaryValue), IsBase64: true}}, nil
	}
	return page.Done{Show: shownValue{Key: key, Text: *entry.Value}}, nil
}

func set(r *page.Request) (page.Done, error) {
	ttl, err := r.Duration("ttl")
	if err != nil {
		return page.Done{}, err
	}

	// Use Text rather than Get, because leading and trailing spaces are part of keys and values.
	req := &pb.SetRequest{Key: r.Text("key"), Value: new(r.Text("value")), Ttl: ttl.Seconds()}
	_, err = pb.NewKVClient(r.Conn).Set(r.Context(), req)
	return page.Done{Message: "Saved the entry", Command: form.Command("kv set", ttlFlag(ttl), "KEY", "VALUE")}, err
}

func ttlFlag(ttl time.Duration) []string {
	if ttl == 0 {
		return nil
	}
	return []string{"--ttl=" + ttl.String()}
}

func planRemove(r *page.Request) (page.Plan, error) {
	key := r.Text("key")
	return page.Plan{
		Title: "Delete an entry", Steps: []string{"The entry " + key + " is deleted. If it is a session, its user is logged out."},
		Command: form.Command("kv delete", nil, key), Button: "Delete",
	}, nil
}

func remove(r *page.Request) (page.Done, error) {
	_, err := pb.NewKVClient(r.Conn).Delete(r.Context(), &pb.DeleteRequest{Key: r.Text("key")})
	return page.Done{Message: "Deleted the entry"}, err
}

func setQuota(r *page.Request) (page.Done, error) {
	var size bytesize.Size
	if err := size.Set(r.Get("quota")); err != nil {
		return page.Done{}, page.Invalidf("quota must be a size such as 50GiB, or 0 for no limit")
	}

	_, err := pb.NewKVClient(r.Conn).SetQuota(r.Context(), &pb.SetQuotaRequest{QuotaBytes: new(int64(size))})
	return page.Done{Message: "Saved the quota", Command: form.Command("kv quota", nil, r.Get("quota"))}, err
}
