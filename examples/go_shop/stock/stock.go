// Package stock counts the shop's products.
package stock

import (
	"context"

	"github.com/redis/go-redis/v9"
)

// Count returns how many of a product are in stock.
func Count(ctx context.Context, client redis.Cmdable, product string) (int64, error) {
	return client.Get(ctx, "stock:"+product).Int64()
}

// TakeOne removes one of a product, and returns how many are left.
func TakeOne(ctx context.Context, client redis.Cmdable, product string) (int64, error) {
	return client.Decr(ctx, "stock:"+product).Result()
}
