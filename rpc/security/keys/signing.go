package keys

import (
	"context"
	"fmt"
	"slices"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/keys"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// RotateSigningKeys implements the RPC of the same name.
func (s *service) RotateSigningKeys(ctx context.Context, req *pb.RotateSigningKeysRequest) (*pb.RotateSigningKeysResponse, error) {
	// Signing keys are shared by all tenants, so rotating them requires the full admin grant.
	if err := checkGrants(access.From(ctx), []access.Grant{fullAdmin}); err != nil {
		return nil, err
	}

	signing := slices.DeleteFunc(s.types.DataAreas(), func(area access.Area) bool {
		service := s.store.table.ServiceOf(area)
		return service == nil || service.RotateSigningKey == nil
	})
	for _, name := range req.Types {
		if !slices.Contains(signing, access.Area(name)) {
			return nil, serve.Invalidf("the data type %.64q has no signing key: use %s", name, serve.JoinWords(signing, "or"))
		}
	}

	resp := &pb.RotateSigningKeysResponse{}
	for _, area := range signing {
		if len(req.Types) > 0 && !slices.Contains(req.Types, string(area)) {
			continue
		}

		rotated, err := s.store.table.ServiceOf(area).RotateSigningKey(ctx, req.RevokePrevious)
		if err != nil {
			return nil, fmt.Errorf("rotate the signing key of %s: %w", area, err)
		}
		if rotated {
			resp.Types = append(resp.Types, string(area))
		}
	}
	return resp, nil
}
