package links

// RoutingKey returns the key that determines the shard of the request.
func (req *CreateRequest) RoutingKey() string { return req.GetAlias() }

// RoutingKey returns the key that determines the shard of the request.
func (req *ResolveRequest) RoutingKey() string { return req.GetShortCode() }

// RoutingKey returns the key that determines the shard of the request.
func (req *UpdateRequest) RoutingKey() string { return req.GetShortCode() }

// RoutingKey returns the key that determines the shard of the request.
func (req *DeleteRequest) RoutingKey() string { return req.GetShortCode() }

// RoutingKey returns the key that determines the shard of the request.
func (req *TakeDownRequest) RoutingKey() string { return req.GetShortCode() }

// RoutingKey returns the key that determines the shard of the request.
func (a *Address) RoutingKey() string {
	if a.GetRef() != nil {
		return a.Ref.FirstCode
	}
	return a.GetCode()
}
