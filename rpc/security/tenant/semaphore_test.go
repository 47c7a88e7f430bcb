package tenant_test

import (
	"fmt"
	"testing"

	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
)

func TestTicketsShareThreeQuartersOfSlots(t *testing.T) {
	sem := &tenant.Semaphore{Max: 400, MaxPerPublic: 32}
	takeAll := func(p *access.Principal) (taken int) {
		for {
			if _, ok := sem.Take(p); !ok {
				return taken
			}
			taken++
		}
	}

	if got := takeAll(&access.Principal{Name: "ticket:eve", Public: true}); got != 32 {
		t.Errorf("one ticket got %d slots, want 32", got)
	}
	for user := range 1000 {
		takeAll(&access.Principal{Name: fmt.Sprint("ticket:", user), Public: true})
	}
	if got := sem.Used(); got != 300 {
		t.Errorf("all tickets got %d slots, want 300", got)
	}
	if got := takeAll(access.Unrestricted("key:shop")); got != 50 {
		t.Errorf("a key then got %d slots, want half of the rest", got)
	}
}
