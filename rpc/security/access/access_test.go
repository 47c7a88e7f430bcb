package access

import "testing"

func grant(t *testing.T, text string) Grant {
	t.Helper()
	g, err := ParseGrant(text)
	if err != nil {
		t.Fatal(err)
	}
	return g
}

func TestGrantCoversOnlyItsRoleAreaAndNames(t *testing.T) {
	for _, c := range []struct {
		has, wants string
		covers     bool
	}{
		{"admin", "write:flags:shop/prod", true},
		{"read", "write:flags:shop/prod", false},
		{"write:flags", "read:flags:shop/*", true},
		{"write:flags", "read:queues", false},
		{"admin:flags", "read", false},
		{"write:queues", "send:queues:mail", true},
		{"admin:queues", "send:queues:mail", true},
		{"send:queues", "send:queues:mail", true},
		{"read:queues", "send:queues:mail", false},
		{"send:queues", "read:queues:mail", false},
		{"send:queues", "write:queues:mail", false},
		{"send:queues", "consume:queues:mail", false},
		{"read:queues", "consume:queues:mail", false},
		{"write", "consume:queues:mail", true},
		{"consume:queues", "read:queues:mail", true},
		{"consume:queues", "send:queues:mail", false},
		{"consume:queues", "write:queues:mail", false},
		{"write:queues", "admin:queues:mail", false},
		{"write:*:shop/*", "write:queues:shop/mail", true},
		{"write:*:shop/*", "write:queues:shop/a:*", true},
		{"write:*:shop/*", "write:queues:shopping", false},
		{"write:*:shop/*", "write:queues:shop*", false},
		{"admin:*:shop/*", "read:cluster", false},
		{"write:queues:mail", "write:queues:mail", true},
		{"write:queues:mail", "write:queues:mail2", false},
		{"write:queues:mail", "write:queues:mail*", false},
	} {
		p := &Principal{Grants: []Grant{grant(t, c.has)}}
		if got := p.Covers(grant(t, c.wants)); got != c.covers {
			t.Errorf("%s covers %s: got %v, want %v", c.has, c.wants, got, c.covers)
		}
	}
}

func TestNilPrincipalHasNoPermissions(t *testing.T) {
	if p := From(t.Context()); p.MaySome(Read, Flags) || p.May(Read, Flags, "") || p.MayAll(Read, Flags, "") {
		t.Error("got a permission, want none")
	}
}

func TestMalformedGrantsAreRejected(t *testing.T) {
	for _, text := range []string{"", "root", "read:", "read:flags:", "read:flags:*/prod", "read:flags:a\n", "admin:keys:shop/*"} {
		if g, err := ParseGrant(text); err == nil {
			t.Errorf("%q: got %v, want an error", text, g)
		}
	}
}
