module github.com/holdfastdb/holdfast/cluster-tests/peers

go 1.26.8

replace github.com/holdfastdb/holdfast => ../..

replace github.com/hashicorp/go-metrics => github.com/hashicorp/go-metrics v0.6.1
