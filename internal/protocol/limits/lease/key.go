package lease

import (
	"github.com/zeebo/xxh3"

	pb "github.com/holdfastdb/holdfast/api/pb/limits"
)

// Key contains the fields of a check that select its limits. Checks with the same key share leases.
type Key struct{ Client, APIKey, Resource, IP, Region string }

// Hash is the hash function for a Table of Keys.
func (k Key) Hash() uint64 {
	h := xxh3.HashString(k.Client)
	for _, s := range [...]string{k.APIKey, k.Resource, k.IP, k.Region} {
		if s != "" {
			h = h*31 + xxh3.HashString(s)
		}
	}
	return h
}

// Message returns the request for a key as a message of the API.
func (r Request) Message(k Key) *pb.LeaseRequest {
	check := &pb.CheckRequest{ClientId: k.Client, ApiKey: k.APIKey, Resource: k.Resource, Ip: k.IP, Region: k.Region}
	m := &pb.LeaseRequest{Check: check, Want: r.Want, TtlMs: uint32(r.TTL.Milliseconds())}
	for _, ret := range r.Returns {
		m.Returns = append(m.Returns, &pb.LeaseReturn{LeaseId: ret.ID, Unused: ret.Unused})
	}
	return m
}
