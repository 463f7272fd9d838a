/* A server module with one command. It needs no header: the context begins with the function that finds all others. */

typedef int (*find_function)(const char *name, void *function);

static int (*is_keys_position_request)(void *context);
static void (*key_at_position)(void *context, int position);
static int (*reply_with_number)(void *context, long long number);

/* TINY.TOUCH WORD KEY does nothing. It has no key specification, so only COMMAND GETKEYS finds its key. */
static int touch(void *context, void **args, int count) {
    if (!is_keys_position_request(context)) return reply_with_number(context, 1);
    if (count > 2) key_at_position(context, 2);
    return 0;
}

/* Valkey has all functions under the names of Redis, too. */
int RedisModule_OnLoad(void **context) {
    find_function find = (find_function)context[0];
    void (*set_attributes)(void *context, const char *name, int version, int api);
    int (*create_command)(void *context, const char *name, void *run, const char *flags, int first, int last, int step);
    find("RedisModule_SetModuleAttribs", &set_attributes);
    find("RedisModule_CreateCommand", &create_command);
    find("RedisModule_IsKeysPositionRequest", &is_keys_position_request);
    find("RedisModule_KeyAtPos", &key_at_position);
    find("RedisModule_ReplyWithLongLong", &reply_with_number);
    set_attributes(context, "tiny", 1, 1);
    return create_command(context, "tiny.touch", touch, "getkeys-api", 0, 0, 0);
}

int ValkeyModule_OnLoad(void **context) { return RedisModule_OnLoad(context); }
