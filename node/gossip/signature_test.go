package gossip

import (
	"encoding/json"
	"fmt"
	"math"
	"testing"

	"github.com/hashicorp/memberlist"
)

// deliverMeta delivers meta to the node to, as if it had been gossiped by the node called name.
func deliverMeta(t *testing.T, to *Gossip, name string, meta Meta) error {
	t.Helper()
	b, err := json.Marshal(meta)
	if err != nil {
		t.Fatal(err)
	}

	n := &memberlist.Node{Name: name, Meta: b}
	if err := (*guard)(to).NotifyAlive(n); err != nil {
		return err
	}

	(*events)(to).NotifyUpdate(n)
	return nil
}

// signedBy returns meta, the metadata of node id, signed with the key of the node signer.
func signedBy(signer, id string, meta Meta) Meta {
	g := &Gossip{cfg: Config{Identity: keyOf(signer)}}
	meta.Signature = g.sign(meta.signedBytes(id))
	return meta
}

// On loopback any process can send gossip, but a node's address must be accepted only from that node.
func TestOnlyANodeItselfCanChangeItsAddress(t *testing.T) {
	known := metaOf("b", "", "").Key
	catalogs := map[string]func(string) (string, bool){
		"with a catalog": func(id string) (string, bool) { return map[string]string{"b": known}[id], true },
		"without one":    noCatalog,
	}

	for name, catalog := range catalogs {
		t.Run(name, func(t *testing.T) {
			a := startWith(t, "a", "c1", make(chan string, 100), catalog)
			if err := deliverMeta(t, a, "b", signedBy("b", "b", metaOf("b", "c1", "b:2"))); err != nil {
				t.Fatalf("the node itself: %v", err)
			}

			moved := signedBy("b", "b", metaOf("b", "c1", "b:2"))
			moved.Peer = "evil:1"

			for what, forged := range map[string]Meta{
				"unsigned":                     metaOf("b", "c1", "evil:1"),
				"signed for other data":        moved,
				"with the key of a non-member": signedBy("evil", "b", metaOf("evil", "c1", "evil:1")),
				"of another node":              signedBy("evil", "evil", metaOf("evil", "c1", "evil:1")),
			} {
				if err := deliverMeta(t, a, "b", forged); err == nil {
					t.Errorf("accepted forged metadata (%s)", what)
				}
			}

			if m, _ := a.Member("b"); m.Meta.Peer != "b:2" {
				t.Errorf("b has the address %q, want b:2", m.Meta.Peer)
			}
		})
	}
}

// A forged leader announcement with the highest term could never be corrected.
func TestOnlyMembersCanAnnounceThatTheyLead(t *testing.T) {
	a := startWith(t, "a", "c1", make(chan string, 100), func(id string) (string, bool) {
		return map[string]string{"b": metaOf("b", "", "").Key}[id], true
	})
	if err := deliverMeta(t, a, "ghost", signedBy("ghost", "ghost", metaOf("ghost", "", "ghost:2"))); err != nil {
		t.Fatal(err)
	}

	deliverAnnouncement := func(signer string, lead LeaderAnnouncement) {
		g := &Gossip{cfg: Config{Identity: keyOf(signer)}}
		lead.Signature = g.sign(lead.signedBytes())
		b, err := json.Marshal(lead)
		if err != nil {
			t.Fatal(err)
		}

		(*delegate)(a).NotifyMsg(b)
	}

	deliverAnnouncement("b", LeaderAnnouncement{Group: 1, Term: 5, NodeID: "b"})
	deliverAnnouncement("ghost", LeaderAnnouncement{Group: 1, Term: math.MaxUint64, NodeID: "b"})
	deliverAnnouncement("ghost", LeaderAnnouncement{Group: 1, Term: math.MaxUint64, NodeID: "ghost"})
	if l, _ := a.Leader(1); l.Term != 5 || l.NodeID != "b" {
		t.Errorf("the leader is %+v", l)
	}
}

func TestUnknownNodesAreLimitedAndForgotten(t *testing.T) {
	members := map[string]string{"a": metaOf("a", "", "").Key}
	a := startWith(t, "a", "c1", make(chan string, 100), func(id string) (string, bool) { return members[id], true })
	accepted := 0
	for i := range 2 * maxUnknown {
		id := fmt.Sprint("ghost", i)
		if deliverMeta(t, a, id, signedBy(id, id, metaOf(id, "", "g:1"))) == nil {
			accepted++
		}
	}

	if accepted != maxUnknown {
		t.Errorf("%d accepted, want %d", accepted, maxUnknown)
	}

	for _, m := range a.Members() {
		if m.NodeID != "a" {
			b, _ := json.Marshal(m.Meta)
			(*events)(a).NotifyLeave(&memberlist.Node{Name: m.NodeID, Meta: b})
		}
	}

	if left := a.Members(); len(left) != 1 {
		t.Errorf("%d nodes are left, want 1", len(left))
	}
}
