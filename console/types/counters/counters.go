// Package counters is the console's section for counters.
package counters

import (
	"embed"
	"fmt"

	pb "github.com/holdfastdb/holdfast/api/pb/counters"
	"github.com/holdfastdb/holdfast/console/ui/form"
	"github.com/holdfastdb/holdfast/console/ui/page"
	"github.com/holdfastdb/holdfast/rpc/types/counters"
)

//go:embed *.html
var templates embed.FS

const pageSize, maxHits = 50, 4

// Section returns the console's pages and actions for counters.
func Section() page.Section {
	return page.Section{
		Title: "Counters", Area: counters.Area, Templates: templates, Search: search,
		Views: []page.View{{Path: "counters", Title: "Counters", Template: "counters", Live: page.EverySecond, Load: list}},
		Actions: []page.Action{
			{Path: "counter-change", Do: change},
			{Path: "counter-delete", Plan: planRemove, Do: remove},
			{Path: "counter-expire", Do: expire},
			{Path: "counter-delete-prefix", Plan: planRemovePrefix, Do: removePrefix},
		},
	}
}

func list(r *page.Request) (any, error) {
	req := &pb.ListRequest{Prefix: r.Text("prefix"), PageSize: pageSize, PageToken: r.Get("cursor")}
	return page.Load(r, pb.NewCountersClient(r.Conn).List, req)
}

func search(r *page.Request, text string) (hits []page.Hit, _ error) {
	found, err := pb.NewCountersClient(r.Conn).List(r.Context(), &pb.ListRequest{Prefix: text, PageSize: maxHits})
	for _, c := range found.GetCounters() {
		hits = append(hits, page.Hit{Kind: "Counter", Title: c.Key, URL: page.URL("counters", "prefix", c.Key)})
	}
	return hits, page.IgnoreNotFound(err)
}

// change handles the form that adds to a counter or sets it.
func change(r *page.Request) (page.Done, error) {
	number, err := r.Int("number")
	if err != nil || r.Get("number") == "" {
		return page.Done{}, page.Invalidf("number must be a whole number that fits into 64 bits")
	}

	ttl, err := r.Duration("ttl")
	if err != nil {
		return page.Done{}, err
	}

	var flags []string
	if ttl != 0 {
		flags = append(flags, "--ttl="+ttl.String())
	}

	// Use Text rather than Get, because leading and trailing spaces are part of the key.
	key := r.Text("key")
	client := pb.NewCountersClient(r.Conn)
	var after *pb.Change
	var command string

	set := &pb.SetRequest{Key: key, Value: &number, Ttl: ttl.Seconds()}
	how := r.Get("how")
	switch how {
	case "keep":
		set.KeepTtl = true
		flags = append(flags, "--keep-ttl")
	case "create":
		set.IfAbsent = true
		flags = append(flags, "--if-absent")
	}

	if how == "" || how == "add" {
		after, err = client.Add(r.Context(), &pb.AddRequest{Key: key, Delta: &number, Ttl: ttl.Seconds()})
		command = form.Command("counter add", append(flags, fmt.Sprint("--delta=", number)), key)
	} else {
		after, err = client.Set(r.Context(), set)
		command = form.Command("counter set", flags, key, fmt.Sprint(number))
	}
	if err != nil {
		return page.Done{}, err
	}

	if !after.Applied {
		return page.Done{Message: key + " already exists, and stays at " + page.Number(after.Value), Command: command}, nil
	}
	return page.Done{Message: key + " is now " + page.Number(after.Value), Command: command}, nil
}

// expire handles the form that changes only the expiry of a counter.
func expire(r *page.Request) (page.Done, error) {
	ttl, err := r.Duration("ttl")
	if err != nil {
		return page.Done{}, err
	}

	key := r.Text("key")
	after, err := pb.NewCountersClient(r.Conn).Expire(r.Context(), &pb.ExpireRequest{Key: key, Ttl: ttl.Seconds(), Persist: ttl == 0})
	switch {
	case err != nil:
		return page.Done{}, err
	case !after.Applied:
		return page.Done{}, page.Invalidf("the counter does not exist")
	case ttl == 0:
		return page.Done{Message: key + " does not expire", Command: form.Command("counter expire", []string{"--persist"}, key)}, nil
	}

	command := form.Command("counter expire", []string{"--ttl=" + ttl.String()}, key)
	return page.Done{Message: key + " expires in " + page.Duration(ttl), Command: command}, nil
}

// planRemove builds the confirmation dialog for deleting a counter.
func planRemove(r *page.Request) (page.Plan, error) {
	key := r.Text("key")
	c, err := pb.NewCountersClient(r.Conn).Get(r.Context(), &pb.GetRequest{Key: key})
	return page.Plan{
		Title: "Delete the counter " + key, Steps: []string{"Its value is " + page.Number(c.GetValue()) + " now, and 0 afterwards."},
		Command: form.Command("counter delete", nil, key), Button: "Delete",
	}, err
}

func remove(r *page.Request) (page.Done, error) {
	_, err := pb.NewCountersClient(r.Conn).Delete(r.Context(), &pb.DeleteRequest{Key: r.Text("key")})
	return page.Done{Message: "Deleted " + r.Text("key")}, err
}

// planRemovePrefix builds the confirmation dialog for deleting all counters that match the filter.
func planRemovePrefix(r *page.Request) (page.Plan, error) {
	prefix := r.Text("prefix")
	return page.Plan{
		Title: "Delete the counters that begin with " + prefix, Steps: []string{"All of them are 0 afterwards, including those on other pages."},
		Command: form.Command("counter delete-prefix", nil, prefix), Button: "Delete",
	}, nil
}

func removePrefix(r *page.Request) (page.Done, error) {
	resp, err := pb.NewCountersClient(r.Conn).DeletePrefix(r.Context(), &pb.DeletePrefixRequest{Prefix: r.Text("prefix")})
	done := page.Done{Message: "Counters deleted: " + page.Number(resp.GetDeleted())}
	if resp.GetNextPageToken() != "" {
		done.Warnings = []string{"More counters remain. Delete again, or use the command line, which deletes them all."}
	}
	return done, err
}
