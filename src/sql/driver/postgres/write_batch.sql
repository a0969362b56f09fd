-- The PL/pgSQL block that writes a batch. `batch.rs` fills in the names in braces and removes the comments.
-- Statements on tables qualify every variable with the block's label, because a column may have any name.
#variable_conflict use_column
<<nats_ring_batch>>
DECLARE
    -- The statements that check the fence. Each must change a row.
    guards text[] := current_setting('nats_ring.guards');
    guard text;
    changed bigint;
    -- Keys and values are in Base64, so that text which the database cannot encode fails only its own row.
    keys text[] := current_setting('nats_ring.keys');
    -- 'delete' cannot be Base64, because of its length.
    encoded_values text[] := current_setting('nats_ring.values');
    key_sequence regclass := pg_get_serial_sequence({table_literal}, CAST({key_literal} AS name));
    has_policies boolean := row_security_active(CAST({table_literal} AS text));
    number integer;
    key_text text;
    key {key_type};
    stored_key {key_type};
    was_visible boolean;
    steps numeric;
    detail text;
BEGIN
    -- These take the table locks and check the privileges, neither of which concerns a single row.
    EXECUTE {explain_update};
    EXECUTE 'EXPLAIN DELETE FROM nats_ring_refused WHERE false';
    FOREACH guard IN ARRAY guards LOOP
        EXECUTE guard;
        GET DIAGNOSTICS changed = ROW_COUNT;
        IF changed = 0 THEN
            RAISE 'the fencing token is not current' USING ERRCODE = '{fenced}';
        END IF;
    END LOOP;
    PERFORM set_config('lock_timeout', '{lock_timeout_ms}', true);
    BEGIN
        FOR i IN 1..cardinality(keys) LOOP
            number := i - 1;
            key_text := convert_from(decode(keys[i], 'base64'), 'UTF8');
            key := CAST(key_text AS {key_type});
            -- Each row is checked as if it were committed alone.
            SET CONSTRAINTS ALL DEFERRED;
            IF encoded_values[i] = 'delete' THEN
                was_visible := has_policies AND EXISTS (SELECT FROM {this_row});
                DELETE FROM {this_row} RETURNING t.{key} INTO stored_key;
                IF NOT FOUND AND was_visible AND EXISTS (SELECT FROM {this_row}) THEN
                    RAISE 'row-level security does not allow this row to be deleted';
                END IF;
            ELSE
                <<nats_ring_row>>
                DECLARE
                    bytes bytea := decode(encoded_values[i], 'base64');
                    value {table}.{value}%TYPE := CAST({decoded_value} AS {value_type});
                BEGIN
                    -- Update first, because an insert would have to supply every other NOT NULL column.
                    UPDATE {table} t SET {value} = nats_ring_row.value WHERE t.{key} = nats_ring_batch.key
                        RETURNING t.{key} INTO stored_key;
                    EXIT nats_ring_row WHEN FOUND;
                    -- A trigger may skip an update that changes nothing.
                    SELECT t.{key} INTO stored_key FROM {this_row} AND {has_value};
                    EXIT nats_ring_row WHEN FOUND;
                    INSERT INTO {table} AS t ({key}, {value}) OVERRIDING SYSTEM VALUE
                        VALUES (nats_ring_batch.key, nats_ring_row.value)
                        ON CONFLICT ({key}) DO UPDATE SET {value} = excluded.{value} RETURNING t.{key} INTO stored_key;
                    IF NOT FOUND THEN
                        -- A trigger may have stored the row in a child table.
                        SELECT t.{key} INTO stored_key FROM {this_row} AND {has_value};
                        IF NOT FOUND THEN
                            RAISE 'a trigger discarded the row';
                        END IF;
                    END IF;
                    -- Move a serial or identity column's sequence past the key. Unlike setval, nextval cannot move it
                    -- back when others use it at the same time.
                    IF has_sequence_privilege(key_sequence, 'USAGE') AND key_text ~ '^[0-9]+$' THEN
                        SELECT ceil((CAST(key_text AS numeric) - coalesce(
                                pg_sequence_last_value(key_sequence), CAST(s.seqstart AS numeric) - s.seqincrement
                            )) / s.seqincrement)
                            INTO steps FROM pg_sequence s
                            WHERE s.seqrelid = key_sequence AND s.seqincrement > 0
                            AND CAST(key_text AS numeric) + s.seqincrement < s.seqmax;
                        IF steps BETWEEN 1 AND {sequence_steps_max} THEN
                            PERFORM nextval(key_sequence) FROM generate_series(1, CAST(steps AS integer));
                        END IF;
                    END IF;
                END;
            END IF;
            -- In a numeric column, '07' finds the row of 7, which belongs to a different cache key.
            IF CAST(stored_key AS text) <> key_text
                AND NOT (pg_typeof(stored_key) = CAST('inet' AS regtype) AND format('%s', stored_key) = key_text)
            THEN
                RAISE 'the table stores the key as ''%'', not ''%''', CAST(stored_key AS text), key_text;
            END IF;
            SET CONSTRAINTS ALL IMMEDIATE;
            -- This write supersedes any rejected write recorded for the key.
            {delete_rejected};
        END LOOP;
    EXCEPTION WHEN OTHERS OR query_canceled OR assert_failure THEN
        GET STACKED DIAGNOSTICS detail = PG_EXCEPTION_DETAIL;
        RAISE USING ERRCODE = SQLSTATE, MESSAGE = SQLERRM, DETAIL = detail, HINT = '{row_hint}' || number;
    END;
END
