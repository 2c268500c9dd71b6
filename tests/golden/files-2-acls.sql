CREATE TABLE acls(node INTEGER PRIMARY KEY, seq INT, entries TEXT);
INSERT INTO acls VALUES (1, 2, 'default 1 7 
default 2 6 :61001
default 4 0 
default 16 6 
default 32 0 
');
INSERT INTO acls VALUES (2, 2, 'access 1 6 
access 2 6 :61001
access 4 0 
access 16 6 
access 32 0 
');
