// Package store connects the shop to its Valkey cluster.
package store

import (
	"context"
	"errors"
	"os"
	"strings"
	"time"

	"github.com/redis/go-redis/v9"
)

// Connect returns a client for the cluster in VALKEY_CLUSTER_NODES, and closes it when ctx is done.
func Connect(ctx context.Context) (*redis.ClusterClient, error) {
	// There is no default, which could lead the tests to a development cluster.
	nodes := os.Getenv("VALKEY_CLUSTER_NODES")
	if nodes == "" {
		return nil, errors.New("VALKEY_CLUSTER_NODES is not set")
	}
	client := redis.NewClusterClient(&redis.ClusterOptions{
		Addrs: strings.Split(nodes, ","),
		// Give up on a dead node quickly. With go-redis 9.18 or newer, also set DialerRetries: 1.
		DialTimeout: 500 * time.Millisecond,
	})
	go func() {
		defer client.Close()
		for {
			select {
			case <-ctx.Done():
				return
			case <-time.After(time.Second):
				client.ReloadState(ctx) // a failed connection does not make go-redis look for a new primary
			}
		}
	}()
	return client, nil
}
