package tenant_test

import (
	"fmt"
	"testing"

	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
)

func TestTicketsShareThreeQuartersOfTheSlots(t *testing.T) {
	places := &tenant.Semaphore{Max: 400, MaxPerPublic: 32}
	takeAll := func(p *access.Principal) (taken int) {
		for {
			if _, ok := places.Take(p); !ok {
				return taken
			}
			taken++
		}
	}

	if got := takeAll(&access.Principal{Name: "ticket:eve", Public: true}); got != 32 {
		t.Errorf("one ticket got %d places, want 32", got)
	}
	for user := range 1000 {
		takeAll(&access.Principal{Name: fmt.Sprint("ticket:", user), Public: true})
	}
	if got := places.Used(); got != 300 {
		t.Errorf("all tickets got %d places, want 300", got)
	}
	if got := takeAll(access.Unrestricted("key:shop")); got != 50 {
		t.Errorf("a key then got %d places, want half of the rest", got)
	}
}
